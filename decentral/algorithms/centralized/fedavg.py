"""Local SGD, or FedAvg with all nodes taking part: local steps, and the mean of all models every tau rounds.

With eta the learning rate, g_i(.) node i's minibatch gradient, n_j the number of training samples of node j and N their
total:

    every round      x_i+ = x_i - eta g_i(x_i)
    every tau-th     x_i+ = sum_j (n_j / N) x_j

`- eta g` represents the step of the local optimizer, whose state is not averaged. The mean is an all-reduce over all
nodes, so this is a centralized baseline. `dsgd` with `every` is its counterpart on a graph. With `participation`, an
experiment instead runs a variant in which node 0 is the server (`federated/served_fedavg.py`).

References: McMahan, Moore, Ramage, Hampson and Arcas 2017 (arXiv:1602.05629), Algorithm 1, without sampling of nodes
and with the same number of local steps at all nodes; Stich 2019 (arXiv:1805.09767), Algorithm 1.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor

from decentral.algorithms.centralized.averaging_method import AveragingMethod
from decentral.interface.algorithm import Algorithm, State, buffer
from decentral.interface.peer import Peer
from decentral.primitives.weighted_sum import discard_rounding


@dataclass(slots=True)
class FedAvgState(State):
    anchor: Tensor  # (d,) the last mean, the same at all nodes


@dataclass(frozen=True, kw_only=True)
class FedAvg(AveragingMethod):
    """Centralized baseline: local SGD, or FedAvg: local steps, with periodic averaging over the participating nodes."""

    needs_equal_models: ClassVar[bool] = False  # it averages the models
    has_server_if_absent: ClassVar[bool] = True
    takes_common_steps: ClassVar[bool] = False
    weighs_samples: ClassVar[bool] = True

    every: Annotated[int, Field(ge=1)] = 10
    """tau: rounds between averages. Each average is an all-reduce of the models; with `participation`, node 0 computes
    it."""

    @property
    def needs_common_init(self) -> bool:
        return self.compression != "none"

    def for_absence(self) -> Algorithm:
        if type(self) is not FedAvg:  # a server would not take a subclass's own steps
            return self
        from decentral.algorithms.federated.served_fedavg import ServedFedAvg

        return ServedFedAvg(local=self.local, every=self.every, compression=self.compression)

    def init(self, x: Tensor, peer: Peer) -> FedAvgState:
        return FedAvgState(x=x, local=self.local.bind(x, peer.layout), anchor=buffer(x).copy_(x))

    async def step(self, state: FedAvgState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        if (peer.round + 1) % self.every == 0:
            with peer.meter.follow(state.x, 1 - peer.samples / peer.nodes):
                await self._average_models(state, peer)
        return loss

    async def _average_models(self, state: FedAvgState, peer: Peer) -> None:
        if self.compression == "none":
            weighted = state.x if peer.samples == 1 else state.x * peer.samples
            discard_rounding(await peer.all_reduce(weighted), state.anchor, peer.nodes, out=state.anchor)
        else:
            state.anchor.add_(await self.average((state.x - state.anchor).mul_(peer.samples), peer))
        state.x.copy_(state.anchor)
