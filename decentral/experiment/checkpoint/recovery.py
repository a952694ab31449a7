"""Bring each rank what it resumes from, wherever that is: hosts may have come in another order, or lost their disks."""

import json
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from decentral.errors import ConfigError, Notice
from decentral.experiment.checkpoint.resume import ResumePoint, check_manifest, warn_of_changes
from decentral.experiment.checkpoint.store import METRICS_FILE, CheckpointStore, Manifest, name_node_files
from decentral.experiment.setup.preparation import PreparedRun
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.pooling import pool


class Recovery:
    """One rank's part; all ranks call each method together, and all raise the ConfigError of any of them.

    Args:
        patience_s: seconds that the others may take to read a file.
    """

    def __init__(self, driver: RankDriver, origin: ResumePoint, prepared: PreparedRun, patience_s: float) -> None:
        self._driver = driver
        self._origin = origin
        self._prepared = prepared
        self._patience_s = patience_s
        self._node = driver.hosted_nodes[0]
        self._checkpoints = CheckpointStore(origin.run_folder)

    def recover(self) -> Manifest:
        """Return the manifest, without the files that no host has; this rank's disk then has those that it needs."""
        known = {
            round for text in self._pool(json.dumps(self._checkpoints.list_rounds())) for round in json.loads(text)
        }
        whole = manifest = self._pool_manifest(self._checkpoints.select_round(self._origin.checkpoint, sorted(known)))
        with self._share_error():
            check_manifest(whole, self._prepared)
        while lost := self._fetch_files(manifest):
            with self._share_error():
                self._check_undamaged(manifest, lost)
            stems = {name.partition(".")[0] for name in lost}
            kept = {name: entry for name, entry in manifest.files.items() if name.partition(".")[0] not in stems}
            manifest = manifest.model_copy(update={"files": kept})
        if lost := sorted(whole.files.keys() - manifest.files.keys()):
            missing = f"no host of the job has {whole.describe_files(lost)} of round-{whole.round}"
            with self._share_error():
                self._check_replaceable(whole, manifest, missing)
            warnings.warn(f"{missing}; the run goes on without them", Notice, stacklevel=2)
        warn_of_changes(manifest, self._prepared)
        return manifest

    def _pool(self, own: str | bytes) -> list[bytes]:
        return pool(self._driver, [own.encode() if isinstance(own, str) else own], self._patience_s)[0]

    @contextmanager
    def _share_error(self) -> Iterator[None]:
        try:
            yield
        except ConfigError as error:
            self._pool(str(error))
            raise
        if faults := self._pool(""):
            fault = ConfigError(faults[0].decode())
            fault.echo = True
            raise fault

    def _pool_manifest(self, round: int) -> Manifest:
        """Return the manifest of a round that lists most files: the parts of a graph each write their own."""
        own = b""
        error = None
        try:
            own = self._checkpoints.read_manifest(round).to_bytes() if round in self._checkpoints.list_rounds() else b""
        except ConfigError as found:
            error = found
        manifests = [Manifest.model_validate(json.loads(text)["manifest"]) for text in self._pool(own)]
        with self._share_error():
            if error is not None and not manifests:
                raise error
        return max(manifests, key=lambda manifest: len(manifest.files))

    def _fetch_files(self, manifest: Manifest) -> list[str]:
        """Copy to each rank's disk the files that it lacks; return the names of those that none has."""
        needed = manifest.files.keys() & {METRICS_FILE, *name_node_files(manifest.find_source(self._node))}
        lacking = [name for name in sorted(needed) if not self._checkpoints.has_file(manifest, name)]
        lost = []
        for name in sorted({name for text in self._pool(" ".join(lacking)) for name in text.decode().split()}):
            if not (copies := self._pool(self._checkpoints.find_file(manifest, name) or b"")):
                lost.append(name)
            elif name in lacking:
                self._checkpoints.write_file(manifest.round, name, copies[0])
        return lost

    def _check_undamaged(self, manifest: Manifest, lost: Sequence[str]) -> None:
        # The evaluations of a host that had just come back are others than the manifest's, without any damage.
        for name in [name for name in lost if name != METRICS_FILE] or lost:
            if (self._checkpoints.round_folder(manifest.round) / name).exists():
                self._checkpoints.read_file(manifest, name)

    def _check_replaceable(self, whole: Manifest, left: Manifest, missing: str) -> None:
        """Raise ConfigError unless the nodes whose files are lost can begin with the model of another."""
        if left.saved_nodes == whole.saved_nodes:
            return
        advice = f"copy them to {self._checkpoints.round_folder(whole.round)} on any host of the job"
        if not left.saved_nodes:
            raise ConfigError(f"{missing}; {advice}")
        own = self._checkpoints.read_snapshot(left, left.find_source(self._node))
        is_plain = own.for_another_node().tree == own.tree
        if not (is_plain or self._prepared.algorithm.resumes_from_models):
            raise ConfigError(f"{missing}, without which {self._prepared.label} cannot go on; {advice}")
        check_manifest(left, self._prepared)
