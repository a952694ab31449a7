"""Epidemic Learning: in every round, each node sends its model to a few random nodes and averages what it receives.

With eta the learning rate, g_i(.) node i's minibatch gradient and R_i the nodes that send to node i in this round:

    y_i = x_i - eta g_i(x_i);    x_i+ = (y_i + sum_(j in R_i) y_j) / (1 + |R_i|)

`- eta g` represents the step of the local optimizer. If every node draws its own recipients (EL-Local), R_i has s nodes
on average. The weights 1 / (1 + |R_i|) then make rows sum to 1, but columns only on average: the mean of all models is
preserved only in expectation. With a balanced draw (EL-Oracle), |R_i| = s, and the method is D-SGD in the order
adapt-then-combine.

Graph schedules that repeat their links are rejected, since the mean would drift toward some nodes.

Note: Use it with `topology: epidemic`, which draws the recipients.

Reference: de Vos et al. 2023 (arXiv:2310.01972), Algorithm 1, with one local step per round.
"""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from decentral.algorithms.gossip.gossip import Gossip
from decentral.algorithms.mixers.exact import Exact, ExactState
from decentral.algorithms.mixers.mixer import Mixer
from decentral.errors import ConfigError
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Peer
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology


@dataclass(frozen=True, kw_only=True)
class PlainMean(Exact):
    guarantees: ClassVar[Guarantee] = Exact.guarantees & ~(Guarantee.KEPT_MEAN | Guarantee.EXTRA_GOSSIP)
    limits: ClassVar[Limits] = {
        Guarantee.EXTRA_GOSSIP: (
            "does not preserve the mean, and its random links give no bound on the consensus distance"
        ),
        Guarantee.NEW_NEIGHBORS: "draws new links in each round",
    }
    mixing: ClassVar[MatrixKind] = "column-stochastic"

    async def mix_(self, state: ExactState, x: Tensor, peer: Peer, turn: int) -> None:  # noqa: ARG002
        row = peer.row(turn)
        await peer.mix_with_(x, row._replace(weights=dict.fromkeys(row.weights, 1 / len(row.weights)), given=None))


@dataclass(frozen=True, kw_only=True)
class EpidemicLearning(Gossip):
    """Epidemic Learning (de Vos et al. 2023): each node takes the plain mean of its model and those it receives.

    Recipients are drawn by `topology: epidemic`; with its `balanced: false`, each node draws its own (EL-Local).
    """

    mixer_class: ClassVar[type[Mixer]] = PlainMean

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        if graph.schedule.period is not None:
            raise ConfigError(
                f"{graph.name} repeats its links, so the plain means of epidemic would drift to the nodes that send "
                "most; use topology epidemic, which draws new recipients in every round, or dsgd, which has weights"
            )
        return graph, ""
