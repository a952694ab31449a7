"""Checkpoints of asynchronous runs: written between segments, which are numbered alike at all nodes, and on signals."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from decentral.experiment.checkpoint.checkpointers import Checkpointer, open_checkpointer
from decentral.experiment.checkpoint.policy import CheckpointPolicy, Signals
from decentral.experiment.training.segments import SegmentPolicy, SnapshotFunction
from decentral.runtime.launch.world import World


class SegmentCheckpointer(SegmentPolicy):
    """Segment policy that writes a checkpoint at the end of a segment."""

    def __init__(self, checkpointer: Checkpointer, policy: CheckpointPolicy) -> None:
        self.every, self.every_s = policy.section.every, policy.section.every_s
        self._checkpointer = checkpointer

    def begin(self, snapshots: SnapshotFunction) -> None:
        self._checkpointer.begin(self.number, snapshots)

    def is_requested(self) -> bool:
        return self._checkpointer.is_requested(self.number)

    def end_segment(self, round: int, is_last: bool, snapshots: SnapshotFunction) -> None:
        self._checkpointer.reach_boundary(self.number, round, self._checkpointer.is_periodic, is_last, snapshots)


@contextmanager
def open_segment_checkpointer(
    policy: CheckpointPolicy | None,
    hosted: Sequence[int],
    world: World | None,
    epoch: int,
    signals: Signals | None = None,
) -> Iterator[SegmentPolicy]:
    """Open the segment policy that checkpoints an asynchronous run; see `open_checkpointer` for the arguments."""
    with open_checkpointer(policy, hosted, world, epoch, signals) as checkpointer:
        yield (
            SegmentCheckpointer(checkpointer, policy)
            if policy and isinstance(checkpointer, Checkpointer)
            else SegmentPolicy()
        )
