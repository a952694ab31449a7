"""Checkpointers, which write the checkpoints that a `CheckpointPolicy` or a signal asks for.

The training loop calls a checkpointer at each boundary: the point between two rounds, or between two segments of an
asynchronous run. `Checkpointer` serves nodes that are all in one process, and `RankCheckpointer` one rank of a job.
`survivors.py` has the checkpointer for runs that survive failures.
"""

import json
import warnings
from collections.abc import Iterable, Mapping, Sequence
from socket import gethostname

from decentral.errors import ConfigError, MissingEnvironmentError, PreemptedError
from decentral.experiment.checkpoint.policy import CheckpointPolicy, Signals
from decentral.experiment.checkpoint.saveable_state import refuse_unsaveable
from decentral.experiment.checkpoint.store import METRICS_FILE, CheckpointStore, ManifestEntry
from decentral.experiment.loops.segments import SnapshotFunction
from decentral.experiment.loops.snapshot import Snapshot
from decentral.runtime.coordination.checkpoint_coordinator import CheckpointCoordinator, CheckpointRequest
from decentral.runtime.launch.world import World
from decentral.runtime.transport.groups.tree_messages import TreeMessages

Entries = dict[str, ManifestEntry]
"""The files of a checkpoint, by name."""

_ATTEMPTS = 3
"""How often a rank asks the other ranks for a checkpoint before it gives up."""


class Checkpointer:
    """Checkpointer of a run whose nodes are all in this process, and the base class of the other checkpointers.

    Args:
        hosted: the nodes of this process.
    """

    def __init__(self, policy: CheckpointPolicy, signals: Signals, hosted: Sequence[int]) -> None:
        self.policy = policy
        self._signals = signals
        self._hosted = hosted
        self._checkpoints = CheckpointStore(policy.run_folder)
        # The round of the latest checkpoint that is saved or being saved; -1 if there is none.
        self._latest = policy.restored.manifest.round if policy.restored else -1
        self._began = False

    def __call__(self, round: int, snapshots: SnapshotFunction) -> None:
        """Handle the boundary after `round` completed rounds; `snapshots()` returns the hosted nodes' states."""
        if not self._began:
            self.begin(round, snapshots)
        self.reach_boundary(round, round, self._is_due(round), round >= self.policy.rounds, snapshots)

    def begin(self, number: int, snapshots: SnapshotFunction) -> None:
        """Prepare for a run whose first boundary is `number`, and check early that its state can be saved."""
        self._began = True
        self._begin(number)
        if self.is_periodic or self.policy.interval_s is not None:
            try:
                snapshots()  # fail now, and not at the first checkpoint, if the state cannot be saved
            except ConfigError as error:
                raise refuse_unsaveable(error) from error

    @property
    def is_periodic(self) -> bool:
        """Whether checkpoints are due without a signal."""
        return self.policy.section.every is not None or self.policy.section.every_s is not None

    def reach_boundary(self, number: int, round: int, is_due: bool, is_last: bool, snapshots: SnapshotFunction) -> None:
        """Write a checkpoint if one is due or requested; after SIGTERM, raise PreemptedError.

        Args:
            number: number of the boundary, by which nodes agree on a checkpoint.
            round: completed rounds, by which the checkpoint is named.
            is_due: whether the policy's period asks for a checkpoint here.
            is_last: whether the run ends here anyway, so that SIGTERM need not stop it.
        """
        request = self._take_request(number, is_last)
        if round != self._latest and (request or is_due):
            self._latest = round
            self._save(number, round, snapshots())
            self._signals.restart_timer()  # also if another node has asked
        if request is CheckpointRequest.STOP and not is_last:
            self.wait_until_complete()
            raise self._preemption_error(f"round {round} is checkpointed: resume with `{self.policy.command}`")

    def is_requested(self, number: int) -> bool:  # noqa: ARG002  here all nodes reach the next boundary together
        """Whether a checkpoint is requested for the next boundary, whose number is `number`."""
        return self._signals.request is not CheckpointRequest.NOTHING

    def _is_due(self, round: int) -> bool:
        every = self.policy.section.every
        return every is not None and round > 0 and (round % every == 0 or round == self.policy.rounds)

    def _preemption_error(self, outcome: str) -> PreemptedError:
        return PreemptedError(f"SIGTERM stopped the run; {outcome}")

    def _begin(self, round: int) -> None:
        """Hook for subclasses, called once before the first boundary."""

    def _take_request(self, number: int, is_last: bool) -> CheckpointRequest:  # noqa: ARG002
        """Return the request that applies to boundary `number`, and clear the pending signal."""
        request = self._signals.request
        self._signals.request = CheckpointRequest.NOTHING
        return request

    def _save(self, number: int, round: int, snapshots: Mapping[int, Snapshot]) -> None:  # noqa: ARG002
        self._commit(round, self._write(round, snapshots))

    def _write(self, round: int, snapshots: Mapping[int, Snapshot]) -> Entries:
        """Write the hosted nodes' files and the evaluations so far, but no manifest; return the files' entries."""
        folder = self.policy.run_folder
        if not folder.exists():
            raise MissingEnvironmentError(f"{folder} is gone: it was deleted or moved during the run")
        metrics_file = folder / METRICS_FILE
        metrics = metrics_file.read_bytes() if metrics_file.exists() else None
        return self._checkpoints.write(round, snapshots, metrics)

    def _commit(self, round: int, entries: Entries) -> bytes:
        """Complete the checkpoint of a round by writing its manifest, and return the manifest's bytes."""
        manifest = self.policy.manifest.model_copy(update={"round": round, "files": entries}).to_bytes()
        self._checkpoints.commit(round, manifest, self.policy.section.keep)
        return manifest

    def wait_until_complete(self) -> None:
        """Wait until the latest checkpoint is complete."""

    def close(self, succeeded: bool) -> None:
        """Release the checkpointer's resources. `succeeded` is False if the run has ended with an error."""


class RankCheckpointer(Checkpointer):
    """Checkpointer of a run whose nodes are ranks: each writes its own files, and node 0 completes the checkpoint."""

    def __init__(self, policy: CheckpointPolicy, signals: Signals, world: World, tree: TreeMessages) -> None:
        super().__init__(policy, signals, [world.rank])
        self._world = world
        self._failed_attempts = 0
        patience_s = max(world.transport.timeout_s + world.grace_s, world.transport.connect_timeout_s)
        self._coordinator = CheckpointCoordinator(tree, patience_s, self._complete_checkpoint, self._store_manifest)

    def _begin(self, round: int) -> None:
        self._coordinator.start(round)

    def is_requested(self, number: int) -> bool:
        if request := self._signals.request:
            self._request_checkpoint(request, number)
        return self._coordinator.get_request(number) is not CheckpointRequest.NOTHING

    def _take_request(self, number: int, is_last: bool) -> CheckpointRequest:
        # After the last round there is nothing to stop, and node 0 may have exited.
        request = self._signals.request
        if request and not is_last:
            self._request_checkpoint(request, number)
        return self._coordinator.get_request(number) if self._coordinator.is_due(number) else CheckpointRequest.NOTHING

    def _request_checkpoint(self, request: CheckpointRequest, round: int) -> None:
        """Ask all ranks to agree on a checkpoint at this or a later boundary.

        If they do not answer, the request stays pending for the next call. After `_ATTEMPTS` failures, a request to
        stop raises PreemptedError, and a request to save is dropped with a warning.
        """
        self._coordinator.request(round, request)
        if self._coordinator.is_agreed(round, request):
            self._signals.request = CheckpointRequest.NOTHING
            return
        self._failed_attempts += 1
        if self._failed_attempts < _ATTEMPTS:
            return
        if request is CheckpointRequest.STOP:
            raise self._preemption_error("no checkpoint was written: not all nodes answered")
        self._failed_attempts = 0
        self._signals.request = CheckpointRequest.NOTHING
        warnings.warn("no checkpoint was written: not all nodes answered", stacklevel=2)

    def _preemption_error(self, outcome: str) -> PreemptedError:
        error = super()._preemption_error(outcome)
        error.echo = self._world.rank > 0
        return error

    def _save(self, number: int, round: int, snapshots: Mapping[int, Snapshot]) -> None:  # noqa: ARG002
        self._coordinator.report_written(round, format_report(self._write(round, snapshots), self._world))

    def _complete_checkpoint(self, round: int, reports: Sequence[str]) -> str:
        """Write and return the manifest; called by the coordinator's listener on node 0, once all ranks report."""
        return self._commit(round, parse_reports(reports)).decode()

    def _store_manifest(self, round: int, manifest: str) -> None:
        """Write node 0's manifest to this rank's disk; called by the coordinator's listener on the other ranks."""
        # No effect if the ranks share a disk: node 0 has written the same file.
        self._checkpoints.commit(round, manifest.encode(), self.policy.section.keep)

    def wait_until_complete(self) -> None:
        resumed = self.policy.restored
        if self._latest > (resumed.manifest.round if resumed else -1):
            self._coordinator.wait_until_complete(self._latest)

    def close(self, succeeded: bool) -> None:
        self._coordinator.close(succeeded)


def format_report(entries: Entries, world: World) -> str:
    """Return the JSON text with which a rank reports the files that it has written, and its host."""
    host = {"host": None if world.one_machine else gethostname()}
    return json.dumps({name: entry.model_dump() | host for name, entry in entries.items()})


def parse_reports(reports: Iterable[str | bytes]) -> Entries:
    """Merge the ranks' reports from `format_report` into the entries of a manifest.

    Several ranks may report the file of evaluations. The longest version is kept, because a rank that rejoined after a
    failure may lack some evaluations.
    """
    files = [
        (name, ManifestEntry.model_validate(entry)) for report in reports for name, entry in json.loads(report).items()
    ]
    # Sorted by name and then by size, so the largest file of each name comes last and stays in the dict.
    return dict(sorted(files, key=lambda pair: (pair[0], pair[1].bytes)))
