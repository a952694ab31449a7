"""Segments of an asynchronous run: the stretches between two moments at which all nodes can be evaluated and saved.

To end a segment, each node finishes its current step and answers others, until all nodes have finished and no message
is under way. A node is then fully described by its method's State and its `NodeProgress`.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.experiment.loops.asynchronous_evaluation import ModelSnapshot
from decentral.experiment.loops.snapshot import Snapshot
from decentral.runtime.state_serialization import unpack

SnapshotFunction = Callable[[], Mapping[int, Snapshot]]
"""Returns a snapshot of each hosted node."""


class SegmentPolicy:
    """Sets the length of an asynchronous run's segments, and has hooks that are called between them.

    This base class sets no limit. `SegmentCheckpointer` overrides it to write checkpoints.

    Attributes:
        every: number of steps that each node takes in a segment; None for no such limit.
        every_s: length of a segment in seconds of the run's clock; None for no such limit.
        number: the number of the current segment, the same at all nodes.
    """

    every: int | None = None
    every_s: float | None = None
    number: int = 1

    def begin(self, snapshots: SnapshotFunction) -> None:
        """Called before the first segment."""

    def is_requested(self) -> bool:
        """Whether the current segment is to end early; called between any two steps."""
        return False

    def end_segment(self, round: int, is_due: bool, is_last: bool, snapshots: SnapshotFunction) -> None:
        """Called after each segment, while the training clock is stopped. It may end the run by raising.

        Args:
            round: mean number of steps of all nodes so far.
            is_due: whether the segment has ended as `every` or `every_s` says, or with the run.
            is_last: whether the run is over.
        """


@dataclass
class NodeProgress:
    """How far a node of an asynchronous run has come. Checkpoints keep this beside the method's State."""

    steps: int  # number of steps taken so far
    ended_s: float  # when the last step ended, by the run's clock
    row: int  # number of the latest evaluation that has been due
    loss: Tensor | None  # training loss of the last step
    kept: dict[int, ModelSnapshot]  # empty; earlier releases stored copies here, which are of no common time
    clock: Any  # the simulator's state of this node


def read_progress(snapshot: Snapshot, device: torch.device | None = None) -> NodeProgress:
    """Read a node's progress from its snapshot, with tensors on the model's `device` (by default the CPU).

    Raises:
        ConfigError: the snapshot is of a method with rounds, or of another program.
    """
    progress = unpack(snapshot.progress, snapshot.tensors, None, device)
    if not isinstance(progress, NodeProgress):
        raise ConfigError(
            "the checkpoint is from a synchronous method; required: a checkpoint of an asynchronous method"
        )
    return progress
