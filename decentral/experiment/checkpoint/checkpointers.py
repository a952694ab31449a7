"""Checkpointers, which write between two rounds what a policy asks for: in one process, or on ranks."""

import json
import warnings
from collections.abc import Iterable, Mapping, Sequence
from socket import gethostname

from decentral.errors import ConfigError, MissingEnvironmentError, PreemptedError
from decentral.experiment.checkpoint.policy import CheckpointPolicy, Signals
from decentral.experiment.checkpoint.store import METRICS_FILE, CheckpointStore, ManifestEntry
from decentral.experiment.training.segments import SnapshotFunction
from decentral.experiment.training.snapshot import Snapshot
from decentral.runtime.launch.world import World
from decentral.runtime.transport.groups.tree_messages import TreeMessages
from decentral.runtime.transport.store.checkpoint_coordinator import CheckpointCoordinator, CheckpointRequest

Entries = dict[str, ManifestEntry]

_ATTEMPTS = 3


class Checkpointer:
    """Checkpointer of a run whose nodes are all in this process."""

    def __init__(self, policy: CheckpointPolicy, signals: Signals, hosted: Sequence[int]) -> None:
        self.policy = policy
        self._signals = signals
        self._hosted = hosted
        self._checkpoints = CheckpointStore(policy.run_folder)
        self._latest = policy.restored.manifest.round if policy.restored else -1  # saved, or being saved
        self._began = False

    def __call__(self, round: int, snapshots: SnapshotFunction) -> None:
        if not self._began:
            self.begin(round, snapshots)
        self.reach_boundary(round, round, self._is_due(round), round >= self.policy.rounds, snapshots)

    def begin(self, number: int, snapshots: SnapshotFunction) -> None:
        """Start the run, whose first boundary has this number."""
        self._began = True
        self._begin(number)
        if self.is_periodic:
            snapshots()  # fail now, and not at the first checkpoint, if the state cannot be saved
        elif self._signals.interval_s is not None:
            try:
                snapshots()
            except ConfigError as error:  # nobody has asked for checkpoints
                self._signals.interval_s = None
                warnings.warn(f"the run writes no checkpoints: {error}", stacklevel=3)

    @property
    def is_periodic(self) -> bool:
        """Whether checkpoints are due without a signal."""
        return self.policy.section.every is not None or self.policy.section.every_s is not None

    def reach_boundary(self, number: int, round: int, is_due: bool, is_last: bool, snapshots: SnapshotFunction) -> None:
        """Write a checkpoint if one is due or requested; after SIGTERM, raise PreemptedError.

        Args:
            number: number of the boundary, by which nodes agree on a checkpoint.
            round: completed rounds, by which the checkpoint is named.
        """
        request = self._take_request(number, is_last)
        if round != self._latest and (request or is_due):
            self._latest = round
            self._save(number, round, snapshots())
        if request is CheckpointRequest.STOP and not is_last:
            self.wait_until_complete()
            raise self._preemption_error(f"round {round} is checkpointed: go on with `{self.policy.command}`")

    def is_requested(self, number: int) -> bool:  # noqa: ARG002  here all nodes reach the next boundary together
        """Whether a checkpoint is requested for the next boundary, which has this number."""
        return self._signals.request is not CheckpointRequest.NOTHING

    def _is_due(self, round: int) -> bool:
        every = self.policy.section.every
        return every is not None and round > 0 and (round % every == 0 or round == self.policy.rounds)

    def _preemption_error(self, what: str) -> PreemptedError:
        return PreemptedError(f"SIGTERM ended the run; {what}")

    def _begin(self, round: int) -> None:
        """Prepare for the first round."""

    def _take_request(self, number: int, is_last: bool) -> CheckpointRequest:  # noqa: ARG002
        request = self._signals.request
        self._signals.request = CheckpointRequest.NOTHING
        return request

    def _save(self, number: int, round: int, snapshots: Mapping[int, Snapshot]) -> None:  # noqa: ARG002
        self._commit(round, self._write(round, snapshots))

    def _write(self, round: int, snapshots: Mapping[int, Snapshot]) -> Entries:
        folder = self.policy.run_folder
        if not folder.exists():
            raise MissingEnvironmentError(f"{folder} is gone: it was deleted or moved during the run")
        metrics = path.read_bytes() if (path := folder / METRICS_FILE).exists() else None
        return self._checkpoints.write(round, snapshots, metrics)

    def _commit(self, round: int, entries: Entries) -> bytes:
        """Complete the checkpoint of a round, and return its manifest."""
        manifest = self.policy.manifest.model_copy(update={"round": round, "files": entries}).to_bytes()
        self._checkpoints.commit(round, manifest, self.policy.section.keep)
        return manifest

    def wait_until_complete(self) -> None:
        """Wait until the latest checkpoint is complete."""

    def close(self, succeeded: bool) -> None:
        """Release what saving needs; `succeeded` is False after an error."""


class RankCheckpointer(Checkpointer):
    """Checkpointer of a run whose nodes are ranks: each writes its own files, and node 0 completes the checkpoint."""

    def __init__(self, policy: CheckpointPolicy, signals: Signals, world: World, tree: TreeMessages) -> None:
        super().__init__(policy, signals, [world.rank])
        self._world = world
        self._refused = 0
        patience_s = max(world.transport.timeout_s, world.transport.connect_timeout_s)
        self._coordinator = CheckpointCoordinator(tree, patience_s, self._complete_checkpoint, self._store_manifest)

    def _begin(self, round: int) -> None:
        self._coordinator.start(round)

    def is_requested(self, number: int) -> bool:
        if request := self._signals.request:
            self._request_checkpoint(request, number)
        return self._coordinator.get_request(number) is not CheckpointRequest.NOTHING

    def _take_request(self, number: int, is_last: bool) -> CheckpointRequest:
        # After the last round there is nothing to stop, and node 0 may have exited.
        if (request := self._signals.request) and not is_last:
            self._request_checkpoint(request, number)
        return self._coordinator.begin_round(number)

    def _request_checkpoint(self, request: CheckpointRequest, round: int) -> None:
        if self._coordinator.request_checkpoint(request, round):
            self._signals.request = CheckpointRequest.NOTHING
            return
        self._refused += 1
        if self._refused < _ATTEMPTS:
            return
        if request is CheckpointRequest.STOP:
            raise self._preemption_error("no checkpoint was written: not all nodes answered")
        self._refused = 0
        self._signals.request = CheckpointRequest.NOTHING
        warnings.warn("no checkpoint was written: not all nodes answered", stacklevel=2)

    def _preemption_error(self, what: str) -> PreemptedError:
        error = super()._preemption_error(what)
        error.echo = self._world.rank > 0
        return error

    def _save(self, number: int, round: int, snapshots: Mapping[int, Snapshot]) -> None:  # noqa: ARG002
        self._coordinator.report_written(round, format_report(self._write(round, snapshots), self._world))

    def _complete_checkpoint(self, round: int, reports: Sequence[str]) -> str:
        return self._commit(round, parse_reports(reports)).decode()

    def _store_manifest(self, round: int, manifest: str) -> None:
        # No effect if the ranks share a disk: node 0 has written the same file.
        self._checkpoints.commit(round, manifest.encode(), self.policy.section.keep)

    def wait_until_complete(self) -> None:
        resumed = self.policy.restored
        if self._latest > (resumed.manifest.round if resumed else -1):
            self._coordinator.wait_until_complete(self._latest)

    def close(self, succeeded: bool) -> None:
        self._coordinator.close(succeeded)


def format_report(entries: Entries, world: World) -> str:
    """Return the text by which a rank tells of the files that it has written."""
    host = {"host": None if world.one_machine else gethostname()}
    return json.dumps({name: entry.model_dump() | host for name, entry in entries.items()})


def parse_reports(reports: Iterable[str | bytes]) -> Entries:
    """Return the files of all ranks; of their evaluations the longest, since one that came back may lack some."""
    found = [(name, ManifestEntry.model_validate(each)) for text in reports for name, each in json.loads(text).items()]
    return dict(sorted(found, key=lambda pair: (pair[0], pair[1].bytes)))
