"""Checkpoints of asynchronous runs: written between segments, which are numbered alike at all nodes, and on signals."""

from decentral.experiment.checkpoint.checkpointers import Checkpointer
from decentral.experiment.training.segments import SegmentPolicy, SnapshotFunction


class SegmentCheckpointer(SegmentPolicy):
    """Segment policy that writes a checkpoint at the end of a segment."""

    def __init__(self, checkpointer: Checkpointer) -> None:
        self.every = checkpointer.policy.section.every
        self.every_s = checkpointer.policy.section.every_s
        self._checkpointer = checkpointer

    def begin(self, snapshots: SnapshotFunction) -> None:
        self._checkpointer.begin(self.number, snapshots)

    def is_requested(self) -> bool:
        return self._checkpointer.is_requested(self.number)

    def end_segment(self, round: int, is_last: bool, snapshots: SnapshotFunction) -> None:
        self._checkpointer.reach_boundary(self.number, round, self._checkpointer.is_periodic, is_last, snapshots)
