"""Network traffic of a topology: messages and bytes per round."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from decentral.topology.analysis.contraction import collect_matrices
from decentral.topology.mixing import MixingMatrix
from decentral.topology.topology import Topology

BYTES_PER_PARAMETER = 4


@dataclass(frozen=True)
class Traffic:
    """Sent messages of one model each; over all nodes as many are received.

    `round_messages` determines the duration of a round: the messages that a turn's busiest node sends or receives,
    averaged over the turns.
    """

    messages_mean: float  # per node and round
    messages_busiest: int  # of one node in one round, sent or received
    round_messages: float


def compute_traffic(topology: Topology, turns: list[MixingMatrix] | None = None) -> Traffic:
    """Compute the traffic of the matrices of `collect_matrices`, which are `turns` if the caller has them."""
    turns = turns or collect_matrices(topology.schedule)
    per_turn = [_messages(turn) for turn in turns]
    busiest = [int(np.maximum(sent, received).max()) for sent, received in per_turn]
    total = sum(int(sent.sum()) for sent, _ in per_turn)
    return Traffic(total / len(turns) / topology.nodes, max(busiest), sum(busiest) / len(busiest))


def _messages(matrix: MixingMatrix) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the number of messages that each node sends, and that it receives, `(n,)` each."""
    entries = matrix.sparse.tocoo()
    others = entries.row != entries.col
    sent, received = (np.bincount(ends[others], minlength=matrix.n) for ends in (entries.col, entries.row))
    return sent, received
