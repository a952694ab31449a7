"""Connects a checkpointer to an asynchronous run, which has no rounds between which it could save.

Such a run is divided into segments, which have the same numbers on all nodes. Checkpoints are written between two
segments, and a signal or the timer ends the current segment early.
"""

from decentral.experiment.checkpoint.checkpointers import Checkpointer
from decentral.experiment.loops.segments import SegmentPolicy, SnapshotFunction


class SegmentCheckpointer(SegmentPolicy):
    """Segment policy that lets a checkpointer save at the end of a segment, if a checkpoint is due or requested."""

    def __init__(self, checkpointer: Checkpointer) -> None:
        self.every = checkpointer.policy.section.every
        self.every_s = checkpointer.policy.section.every_s
        self._checkpointer = checkpointer
        self._stepped_segment = 0  # the latest segment in which the node has begun a step

    def begin(self, snapshots: SnapshotFunction) -> None:
        self._checkpointer.begin(self.number, snapshots)

    def is_requested(self) -> bool:
        if self._checkpointer.policy.interval_s is not None and self._stepped_segment != self.number:
            self._stepped_segment = self.number
            return False  # or a timer that is shorter than a checkpoint would let no node step again
        return self._checkpointer.is_requested(self.number)

    def end_segment(self, round: int, is_due: bool, is_last: bool, snapshots: SnapshotFunction) -> None:
        is_due = is_due and self._checkpointer.is_periodic
        self._checkpointer.reach_boundary(self.number, round, is_due, is_last, snapshots)
