"""When a run writes checkpoints: every so many rounds or seconds, on SIGUSR1, and on SIGTERM before the run ends.

`CheckpointPolicy` holds the settings, and `Signals` holds the pending request. The checkpointers read both.
"""

import signal
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

from decentral import config
from decentral.experiment.checkpoint.store import Manifest
from decentral.experiment.loops.snapshot import Snapshot
from decentral.experiment.results.comparison import Evaluation
from decentral.runtime.coordination.checkpoint_coordinator import CheckpointRequest
from decentral.runtime.launch.process_settings import handle_signals

_SIGNALS = {signal.SIGUSR1: CheckpointRequest.SAVE, signal.SIGTERM: CheckpointRequest.STOP}


@dataclass(frozen=True)
class RestoredCheckpoint:
    """Checkpoint that a run resumes from."""

    manifest: Manifest
    snapshots: Mapping[int, Snapshot]  # of the hosted nodes
    evaluations: Sequence[Evaluation]  # up to the checkpoint


@dataclass(frozen=True)
class CheckpointPolicy:
    """When a run is checkpointed, and where it resumes.

    Attributes:
        section: the experiment's `checkpoint:` section.
        manifest: the template of every checkpoint's manifest, whose round and files are yet to be filled in.
        rounds: total rounds of the run.
        command: command that resumes the run.
        interval_s: seconds of real time between checkpoints; None if rounds or only signals cause them.
        needs_all_nodes: whether a checkpoint that lacks a node cannot be resumed.
        can_save: whether a checkpoint can hold the run's state. If not, the run may resume, but ignores all requests.
        restored: checkpoint to resume from; None starts from the beginning.
    """

    run_folder: Path
    section: config.Checkpoint
    manifest: Manifest
    rounds: int
    command: str
    interval_s: float | None = None
    needs_all_nodes: bool = False
    can_save: bool = True
    restored: RestoredCheckpoint | None = None

    @property
    def snapshots(self) -> Mapping[int, Snapshot] | None:
        """The hosted nodes' snapshots to resume from; None if the run starts from the beginning."""
        return self.restored.snapshots if self.restored else None


class Signals:
    """Holds the request of SIGTERM, SIGUSR1 or a timer, until a checkpointer handles it between two rounds.

    Args:
        interval_s: seconds of real time between the timer's requests; None for no timer.
    """

    def __init__(self, interval_s: float | None = None) -> None:
        self.interval_s = interval_s
        self._request = CheckpointRequest.NOTHING
        self._since_s = monotonic()

    @property
    def request(self) -> CheckpointRequest:
        """The pending request, or SAVE if the timer has run out. Setting it to NOTHING restarts the timer."""
        if self._request or self.interval_s is None or monotonic() - self._since_s < self.interval_s:
            return self._request
        return CheckpointRequest.SAVE

    @request.setter
    def request(self, request: CheckpointRequest) -> None:
        self._request = request
        if not request:  # the request was fulfilled, or given up
            self.restart_timer()

    def restart_timer(self) -> None:
        """Begin a whole interval now."""
        self._since_s = monotonic()

    def catch(self) -> AbstractContextManager[None]:
        """Return a context in which the signals are recorded instead of ending the process; main thread only."""
        return handle_signals(_SIGNALS, self._remember)

    def _remember(self, number: int) -> None:
        # STOP is greater than SAVE, so a later SIGUSR1 does not cancel a SIGTERM.
        self._request = max(self._request, _SIGNALS[signal.Signals(number)])
