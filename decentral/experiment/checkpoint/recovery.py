"""Copies to each rank's disk the checkpoint files that the rank resumes from.

Hosts without a shared disk each hold only the files of their own nodes. When a job resumes, the hosts may have other
ranks than before, or may have lost their disks. So the ranks find out together who has each file, and send it over
their links.
"""

import json
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from decentral.errors import ConfigError, Notice
from decentral.experiment.checkpoint.resume import ResumePoint, check_manifest, warn_of_changes
from decentral.experiment.checkpoint.store import METRICS_FILE, CheckpointStore, Manifest, name_node_files
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.pooling import pool


class Recovery:
    """One rank's part in recovering a checkpoint.

    All ranks call each method together. If one rank raises a ConfigError, all ranks raise it.

    Args:
        patience_s: seconds that the other ranks may take to read a file.
    """

    def __init__(self, driver: RankDriver, origin: ResumePoint, prepared: PreparedRun, patience_s: float) -> None:
        self._driver = driver
        self._origin = origin
        self._prepared = prepared
        self._patience_s = patience_s
        self._node = driver.hosted_nodes[0]
        self._checkpoints = CheckpointStore(origin.run_folder)

    def recover(self) -> Manifest:
        """Fetch the files that this rank needs to its disk, and return the manifest to resume from.

        The returned manifest leaves out the files that no host has.

        Raises:
            ConfigError: the checkpoint is missing, damaged or of another experiment, or a lost file is indispensable.
        """
        round_lists = self._pool(json.dumps(self._checkpoints.list_rounds()))
        known_rounds = sorted({round for text in round_lists for round in json.loads(text)})
        whole = self._pool_manifest(self._checkpoints.select_round(self._origin.checkpoint, known_rounds))
        with self._share_error():
            check_manifest(whole, self._prepared)

        # A node that has lost one of its two files loses both. It then needs another node's files, so fetch again.
        manifest = whole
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
            warnings.warn(f"{missing}; the run continues without them", Notice, stacklevel=2)
        warn_of_changes(manifest, self._prepared)
        return manifest

    def _pool(self, content: str | bytes) -> list[bytes]:
        """Contribute this rank's content, and return the distinct, non-empty contents of all ranks."""
        encoded = content.encode() if isinstance(content, str) else content
        return pool(self._driver, [encoded], self._patience_s)[0]

    @contextmanager
    def _share_error(self) -> Iterator[None]:
        """Run a block on all ranks, and raise a ConfigError on all of them if the block raises it on any."""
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
        """Return the manifest of a round that lists the most files, among the manifests of all ranks.

        Manifests can differ if failures had split the graph, because each part then writes its own.
        """
        local_manifest = b""
        error = None
        try:
            if round in self._checkpoints.list_rounds():
                local_manifest = self._checkpoints.read_manifest(round).to_bytes()
        except ConfigError as read_error:  # matters only if no other rank has a valid manifest
            error = read_error
        manifests = [Manifest.model_validate(json.loads(text)["manifest"]) for text in self._pool(local_manifest)]
        with self._share_error():
            if error is not None and not manifests:
                raise error
        return max(manifests, key=lambda manifest: len(manifest.files))

    def _fetch_files(self, manifest: Manifest) -> list[str]:
        """Copy to each rank's disk the files that the rank lacks; return the names of files that no rank has."""
        needed = manifest.files.keys() & {METRICS_FILE, *name_node_files(manifest.find_source(self._node))}
        lacking = [name for name in sorted(needed) if not self._checkpoints.has_file(manifest, name)]
        wanted = {name for text in self._pool(" ".join(lacking)) for name in text.decode().split()}
        lost = []
        for name in sorted(wanted):
            copies = self._pool(self._checkpoints.find_file(manifest, name) or b"")
            if not copies:
                lost.append(name)
            elif name in lacking:
                self._checkpoints.write_file(manifest.round, name, copies[0])
        return lost

    def _check_undamaged(self, manifest: Manifest, lost: Sequence[str]) -> None:
        """Raise ConfigError if a lost file exists on this disk, but with other content than the manifest lists."""
        # A host that had just rejoined has other evaluations than the manifest lists, without any damage.
        # So the evaluations are checked only if no other file is lost.
        node_files = [name for name in lost if name != METRICS_FILE]
        for name in node_files or lost:
            if (self._checkpoints.round_folder(manifest.round) / name).exists():
                self._checkpoints.read_file(manifest, name)

    def _check_replaceable(self, whole: Manifest, remaining: Manifest, missing: str) -> None:
        """Raise ConfigError unless the nodes whose files are lost can start from the model of another node.

        Args:
            whole: the manifest as it was written.
            remaining: the manifest without the lost files.
            missing: the beginning of the error message, which names the lost files.
        """
        if remaining.saved_nodes == whole.saved_nodes:
            return
        advice = f"copy them to {self._checkpoints.round_folder(whole.round)} on any host of the job"
        if not remaining.saved_nodes:
            raise ConfigError(f"{missing}; {advice}")
        snapshot = self._checkpoints.read_snapshot(remaining, remaining.find_source(self._node))
        has_only_model_and_optimizer = snapshot.for_another_node().tree == snapshot.tree
        if not (has_only_model_and_optimizer or self._prepared.algorithm.resumes_from_models):
            raise ConfigError(f"{missing}, without which {self._prepared.label} cannot resume; {advice}")
        check_manifest(remaining, self._prepared)
