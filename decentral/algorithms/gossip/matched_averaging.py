"""D-SGD and local SGD with weight matching, which `dsgd` and `fedavg` become with `weight_matching: mixing`.

With P_ij the permutation of hidden units that matches node j's model to node i's, their averages become:

    dsgd      x_i+ = sum_j w_ij P_ij x_j
    fedavg    x_i+ = P_0i^T sum_j (n_j / N) P_0j x_j

A node's own units never move, so its optimizer's state and its running statistics stay valid. Gossip sends what it
sends without matching. Local SGD sends twice as much: a first all-reduce gives all nodes the model of node 0.

The matching is that of Ainsworth et al. 2022 (arXiv:2209.04836). No proof of convergence covers this use of it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields

import torch
from torch import Tensor

from decentral.algorithms.centralized.allreduce import AllReduceSGD
from decentral.algorithms.centralized.fedavg import FedAvg, FedAvgState
from decentral.algorithms.federated.served_fedavg import ServedFedAvg
from decentral.algorithms.gossip.dsgd import DSGD
from decentral.algorithms.mixers.exact import Exact, ExactState
from decentral.algorithms.mixers.mixer import Mixer
from decentral.compression import to_section
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Payload, Peer, Ticket
from decentral.nn.permutation_search import invert
from decentral.nn.weight_matching import WeightMatching
from decentral.primitives.weighted_sum import discard_rounding


@dataclass(frozen=True, kw_only=True)
class Matched(Exact):
    matching: WeightMatching

    async def mix_(self, state: ExactState, x: Tensor, peer: Peer, turn: int) -> None:  # noqa: ARG002
        x.copy_(peer.combine(x, self._align(await peer.exchange((x,), turn), x, peer), turn))

    async def wait(self, state: ExactState, x: Tensor, pending: Ticket, peer: Peer, turn: int) -> Tensor:
        assert state.drift is not None
        return peer.drift(x, self._align(await peer.collect(pending), x, peer), turn, out=state.drift)

    def _align(self, received: Mapping[int, Payload], x: Tensor, peer: Peer) -> dict[int, Payload]:
        matching, layout = self.matching, peer.layout
        return {
            sender: (matching.permute_vector(theirs, matching.match_vector(theirs, x, layout), layout),)
            for sender, (theirs,) in received.items()
        }


@dataclass(frozen=True, kw_only=True)
class MatchedDSGD(DSGD):
    """D-SGD in which a node matches each model that it receives to its own."""

    matching: WeightMatching

    def build_mixer(self) -> Mixer:
        return self.build_part(Matched)


@dataclass(frozen=True, kw_only=True)
class MatchedFedAvg(FedAvg):
    """Local SGD whose mean is taken in the order of node 0's units."""

    matching: WeightMatching

    async def _average_models(self, state: FedAvgState, peer: Peer) -> None:
        x, matching, layout = state.x, self.matching, peer.layout
        reference = await peer.all_reduce(x if peer.node == 0 else torch.zeros_like(x)) * peer.nodes
        permutation = matching.match_vector(x, reference, layout)
        mean = await peer.all_reduce(matching.permute_vector(x, permutation, layout) * peer.samples)
        own_order = matching.permute_vector(mean, invert(permutation), layout)
        x.copy_(discard_rounding(own_order, state.anchor, peer.nodes, out=state.anchor))


def add_matching(method: Algorithm, matching: WeightMatching, name: str, remedy: str) -> Algorithm:
    """Return the form of a method that matches models before it averages them.

    Args:
        name: of the method, for the message.
        remedy: how to match in evaluations alone, for the message.

    Raises:
        ConfigError: the method has no such form.
    """
    if type(method) is AllReduceSGD:  # it averages gradients at equal models
        return method
    if type(method) is ServedFedAvg:
        problem = "with participation, whose server does not match models; give it participation: 1"
    elif (type(method) is not DSGD and type(method) is not FedAvg) or getattr(method, "mixer", None):
        problem = "as the method; only plain dsgd and fedavg match the models that they average: use one of them"
    elif to_section(method.compression).name != "none":
        problem = "with compression, which sends differences, but matching needs whole models; omit it"
    else:
        options = {field.name: getattr(method, field.name) for field in fields(method)}
        return (MatchedDSGD if type(method) is DSGD else MatchedFedAvg)(**options, matching=matching)
    raise ConfigError(f"found {name} {problem}, or {remedy}")
