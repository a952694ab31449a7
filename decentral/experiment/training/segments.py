"""Segments of asynchronous runs: between two segments, all nodes can be checkpointed together.

To end a segment, each node finishes its current step and answers others, until all nodes have finished and no message
is under way. Then a node consists of its State and its `NodeProgress`.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.experiment.training.deferred_evaluation import ModelSnapshot
from decentral.experiment.training.snapshot import Snapshot
from decentral.runtime.state_serialization import unpack

SnapshotFunction = Callable[[], Mapping[int, Snapshot]]
"""Returns a snapshot of each hosted node."""


class SegmentPolicy:
    """Length of the segments of an asynchronous run, and hooks between them; by default the run is one segment.

    Attributes:
        every: steps of each node in a segment.
        every_s: seconds in a segment, by the run's clock.
        number: of the current segment, the same at all nodes.
    """

    every: int | None = None
    every_s: float | None = None
    number: int = 1

    def begin(self, snapshots: SnapshotFunction) -> None:
        """Called before the first segment."""

    def is_requested(self) -> bool:
        """Whether the current segment is to end early; called between any two steps."""
        return False

    def end_segment(self, round: int, is_last: bool, snapshots: SnapshotFunction) -> None:
        """Called after each segment, not on the training clock; may end the run by an exception.

        Args:
            round: mean number of steps of all nodes so far.
            is_last: whether the run is over.
        """


@dataclass
class NodeProgress:
    """What a node carries from one segment to the next beside its State."""

    steps: int  # so far
    ended_s: float  # end of the last step
    row: int  # of evaluations: that of the latest snapshot
    loss: Tensor | None  # of the last step
    kept: dict[int, ModelSnapshot]  # by row, the snapshots that are not evaluated yet
    clock: Any  # the simulator's state of this node


def read_progress(snapshot: Snapshot, device: torch.device | None = None) -> NodeProgress:
    """Read a node's progress from its snapshot, with tensors on the model's `device` (by default the CPU).

    Raises:
        ConfigError: the snapshot is of a method with rounds, or of another program.
    """
    progress = unpack(snapshot.progress, snapshot.tensors, None, device)
    if not isinstance(progress, NodeProgress):
        raise ConfigError("the checkpoint is of a method with rounds; required: one of an asynchronous method")
    return progress
