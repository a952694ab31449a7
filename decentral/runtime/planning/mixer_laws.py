"""The laws of all mixers, tried on a user's own one before a run, on the run's graph."""

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.updates.update_rule import GossipState
from decentral.interface.algorithm import Algorithm
from decentral.interface.guarantees import Guarantee
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import Peer
from decentral.runtime.planning.method_trial_runs import Trial

_TOLERANCE = 1e-2  # relative to models of normally distributed numbers; it admits messages of 16 bits


@dataclass(frozen=True, kw_only=True)
class _Mixing(Algorithm):
    """Gives each node a model in the first round, and then only mixes."""

    mixer: Mixer
    models: Tensor  # (nodes, d)
    collects_change: bool  # in a vector of zeros, as under overlap

    def init(self, x: Tensor, peer: Peer) -> GossipState:
        return GossipState(x, self.local.bind(x, peer.layout), None, self.mixer.init(x, peer))

    async def step(self, state: GossipState, peer: Peer) -> Tensor:
        mixer, x, turn = self.mixer, state.x, peer.round
        if not turn:
            x.copy_(self.models[peer.node])
        if self.collects_change:
            pending = await mixer.wait(state.mixer, x, await mixer.start(state.mixer, x, peer, turn), peer, turn)
            await mixer.apply_(state.mixer, change := torch.zeros_like(x), pending, peer, turn)
            x.add_(change)
        else:
            await mixer.mix_(state.mixer, x, peer, turn)
        return x.new_zeros(())


def list_broken_laws(mixer: Mixer, trial: Trial, *, overlaps: bool) -> Iterator[str]:
    """Yield each law that a mixer breaks, with what to do; `overlaps` tells whether its method mixes during steps."""
    local = TorchOptimizerFactory(torch.optim.SGD, {"lr": 1.0})

    def mix(models: Tensor, *, collects_change: bool = False) -> Tensor:
        return trial.run(_Mixing(local=local, mixer=mixer, models=models, collects_change=collects_change)).models

    shape = 2, trial.nodes, len(trial.start)
    first, second = torch.randn(shape, generator=torch.Generator().manual_seed(0), device="cpu").to(trial.start.dtype)
    mixed = mix(first)
    equal = trial.start.expand_as(first)
    if not _are_close(mix(equal), equal):
        yield "“equal models stay as they are”; add differences between models, such as `peer.drift`"
    if trial.nodes > 1 and not mixed.var(0).sum() < first.var(0).sum():
        yield "“models come closer”; change x in place, toward the neighbors"
    if Guarantee.KEPT_MEAN in mixer.guarantees and not _are_close(mixed.mean(0), first.mean(0)):
        yield "“the mean of all models stays”; remove KEPT_MEAN from its `guarantees`"
    if Guarantee.LINEAR in mixer.guarantees and not _are_close(mix(first + second), mixed + mix(second)):
        yield "“mixing is linear”; remove LINEAR from its `guarantees`"
    if overlaps and not _are_close(mix(first, collects_change=True), mixed):
        yield "“the change follows from what was sent”, which overlap needs; in `add_`, add to x and do not read it"


def _are_close(found: Tensor, expected: Tensor) -> bool:
    return torch.allclose(found, expected, _TOLERANCE, _TOLERANCE)
