"""Keeps a bounded number of a real process's snapshots, until the nodes of an asynchronous run meet."""

from collections.abc import Callable, Mapping
from dataclasses import replace

from decentral.experiment.loops.asynchronous_evaluation import ModelSnapshot

MAX_SNAPSHOTS = 12
"""How many snapshots a node keeps, unless its model is small."""
SMALL_BYTES = 32_000_000
"""Of a small model, a node keeps as many snapshots as fit into this memory, up to `MAX_SMALL_SNAPSHOTS`."""
MAX_SMALL_SNAPSHOTS = 128


class KeptSnapshots:
    """The snapshots of one node that await evaluation.

    If they do not fit, only every second row is kept, then every fourth, and so on. So the rows stay evenly spaced, and
    all nodes keep the same ones without a message.

    Attributes:
        by_row: the snapshots, by the number of their evaluation.
        stride: only rows that are multiples of it are kept.
    """

    def __init__(self, model_bytes: int) -> None:
        self._capacity = max(MAX_SNAPSHOTS, min(SMALL_BYTES // model_bytes, MAX_SMALL_SNAPSHOTS))
        self.by_row: dict[int, ModelSnapshot] = {}
        self.stride = 1

    @property
    def is_filling(self) -> bool:
        """Whether it is time to call a meeting; the room that is left lasts while slow nodes end their steps."""
        return self.stride > 1 or 3 * len(self.by_row) >= 2 * self._capacity

    def add(self, seconds: Mapping[int, float], copy_node: Callable[[], ModelSnapshot]) -> None:
        """Keep one result of `copy_node` for several rows, whose times are `seconds`; call it only if one is kept."""
        while sum(row % self.stride == 0 for row in (*self.by_row, *seconds)) > self._capacity:
            self.stride *= 2
        self.by_row = {row: kept for row, kept in self.by_row.items() if row % self.stride == 0}
        if rows := [row for row in seconds if row % self.stride == 0]:
            snapshot = copy_node()
            self.by_row |= {row: replace(snapshot, seconds=seconds[row]) for row in rows}

    def clear(self) -> None:
        """Drop all snapshots, and keep every row again."""
        self.by_row = {}
        self.stride = 1
