"""Reads and writes the checkpoints of a run. Each has a folder, and is complete once its manifest exists.

    RUN/checkpoints/round-00000120/node-I.safetensors   tensors of node I
                                   node-I.json          its other state
                                   metrics.jsonl        evaluations so far
                                   manifest.json        SHA-256 of each of these files, written last

Files are written under a temporary name, flushed and renamed; then the folder is flushed. Machines without a shared
disk each have the files of their own nodes, the evaluations and the whole manifest.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from socket import gethostname
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, ValidationError
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from decentral.config.stored_names import migrate_settings
from decentral.errors import ConfigError
from decentral.experiment.loops.snapshot import Snapshot
from decentral.experiment.results.comparison import ClockKind, Document, Evaluation
from decentral.runtime import pieces
from decentral.runtime.atomic_write import flush_folder, write_durably
from decentral.runtime.state_serialization import unshare_memory
from decentral.runtime.tensor_files import digest_file, is_large, read_large_tensors, write_tensors

MANIFEST_FILE = "manifest.json"
METRICS_FILE = "metrics.jsonl"
_FOLDER_PATTERN = re.compile(r"round-(\d{8,})")
_NODE_PATTERN = re.compile(r"node-(\d+)\.json")


class ManifestEntry(Document):
    """Expected digest and size of a file of a checkpoint."""

    sha256: str
    bytes: int
    host: str | None = None
    """The host that wrote the file, if the job had several hosts."""


class Manifest(Document):
    """Description of a checkpoint: its run, its round and its files."""

    format: Literal[1] = 1
    round: int
    """Rounds completed."""
    nodes: int
    seed: int
    clock: ClockKind
    """The run's clock; `none` if its seconds mean nothing: it had no clock, or was resumed with another kind."""
    data: int
    """CRC of all samples."""
    graph: int | None = None
    """`Topology.fingerprint`; None without a graph, and in checkpoints of earlier versions."""
    schedule: int = 0
    """CRC of the learning rate's factors if they come from a file, else 0."""
    matrices: dict[str, int] = Field(default_factory=dict)
    """CRC of the clock's `rates` and `latencies`, if the run is in virtual time."""
    versions: dict[str, str]
    device: str | None = None
    """Type of the device of node 0, such as cuda; None in checkpoints of earlier versions."""
    code: dict[str, str] = Field(default_factory=dict)
    """SHA-256 of the user's own source files; empty in checkpoints of earlier versions."""
    experiment: Annotated[dict[str, Any], AfterValidator(migrate_settings)]
    """The experiment's resolved settings, as in config.json."""
    files: dict[str, ManifestEntry] = Field(default_factory=dict)

    @property
    def saved_nodes(self) -> list[int]:
        """The nodes that have files, ascending."""
        matches = (_NODE_PATTERN.fullmatch(name) for name in self.files)
        return sorted(int(match[1]) for match in matches if match)

    def find_source(self, node: int) -> int:
        """Return the node whose snapshot `node` resumes from: its own, or another's if `node` had failed or is new."""
        saved = self.saved_nodes
        return node if node in saved or not saved else saved[node % len(saved)]

    @property
    def has_all_nodes(self) -> bool:
        """Whether the checkpoint has the files of every node, which means that no node had failed."""
        return len(self.saved_nodes) == self.nodes

    def describe_files(self, names: Iterable[str]) -> str:
        """List files and their hosts for a message, as in `node-1.* (written on host1)`; at most four are named."""
        hosts = {re.sub(r"^(node-\d+)\..*", r"\1.*", name): self.files[name].host for name in names}
        texts = [name + (f" (written on {host})" if host else "") for name, host in hosts.items()]
        listed = ", ".join(texts[:4])
        return f"{listed} and {len(texts) - 4} more" if len(texts) > 4 else listed

    def to_bytes(self) -> bytes:
        """Serialize the manifest as JSON, together with a SHA-256 by which a reader notices changes."""
        body = self.model_dump(mode="json")
        return (json.dumps({"sha256": _digest(_canonical(body)), "manifest": body}, indent=1) + "\n").encode()


class CheckpointStore:
    """The checkpoints in the run folder `run`, as far as this host's disk has them."""

    def __init__(self, run: Path) -> None:
        self.folder = run / "checkpoints"

    def round_folder(self, round: int) -> Path:
        """Return the folder of a round."""
        return self.folder / checkpoint_name(round)

    def list_rounds(self) -> list[int]:
        """Return the rounds that have a manifest, in ascending order."""
        return sorted(round for round, folder in self._list_folders() if (folder / MANIFEST_FILE).exists())

    def _list_folders(self) -> list[tuple[int, Path]]:
        """Return the round and the path of each checkpoint folder, complete or not."""
        if not self.folder.is_dir():
            return []
        matches = [(_FOLDER_PATTERN.fullmatch(path.name), path) for path in self.folder.iterdir()]
        return [(int(match[1]), path) for match, path in matches if match]

    def create_folder(self, round: int) -> Path:
        """Return the folder of a round; create it durably if it is missing."""
        folder = self.round_folder(round)
        if not folder.is_dir():
            folder.mkdir(parents=True, exist_ok=True)
            flush_folder(self.folder)
            flush_folder(self.folder.parent)
        return folder

    def write(self, round: int, snapshots: Mapping[int, Snapshot], metrics: bytes | None) -> dict[str, ManifestEntry]:
        """Write some nodes' files durably, and the run's `metrics` if given; return the manifest's entries."""
        entries = {} if metrics is None else {METRICS_FILE: self.write_file(round, METRICS_FILE, metrics)}
        for node, snapshot in snapshots.items():
            tensors = {name: tensor.cpu() for name, tensor in snapshot.tensors.items()}
            document = json.dumps(snapshot.to_document(), indent=1, allow_nan=False).encode()
            tensors_file, document_file = name_node_files(node)
            entries[tensors_file] = self._write_tensors(round, tensors_file, tensors)
            entries[document_file] = self.write_file(round, document_file, document)
        return entries

    def _write_tensors(self, round: int, name: str, tensors: Mapping[str, Tensor]) -> ManifestEntry:
        if not is_large(tensors):
            return self.write_file(round, name, save(unshare_memory(tensors)))
        path = self.create_folder(round) / name
        write_tensors(path, tensors)
        flush_folder(path.parent)
        return ManifestEntry(sha256=digest_file(path), bytes=path.stat().st_size)

    def write_file(self, round: int, name: str, content: bytes) -> ManifestEntry:
        """Write a file durably and return its entry. A file that already has this content is left as it is."""
        path = self.create_folder(round) / name
        if not (path.exists() and path.read_bytes() == content):  # another rank with the same disk may have written it
            write_durably(path, content)
        return ManifestEntry(sha256=_digest(content), bytes=len(content))

    def commit(self, round: int, manifest: bytes, keep: int) -> None:
        """Complete the checkpoint of a round by writing its manifest. A second call has no effect.

        Earlier checkpoints are then removed, so that the newest `keep` complete checkpoints up to this round remain.
        """
        path = self.round_folder(round) / MANIFEST_FILE
        if path.exists() and path.read_bytes() == manifest:
            return
        write_durably(path, manifest)
        complete = [other for other in self.list_rounds() if other <= round]
        for other, folder in self._list_folders():
            if other < round and other not in complete[-keep:]:
                _remove(folder)

    def discard_after(self, round: int) -> None:
        """Remove all checkpoints after `round`. Call this when the run resumes from that round."""
        for other, folder in self._list_folders():
            if other > round:
                _remove(folder)

    def select_round(self, wanted: str | None, rounds: Sequence[int] = ()) -> int:
        """Return the round of the checkpoint named `wanted`, such as `round-120`, or of the newest if it is None.

        Args:
            rounds: the rounds for which any host has a manifest, ascending; by default the rounds on this host.

        Raises:
            ConfigError: there is no such checkpoint.
        """
        rounds = rounds or self.list_rounds()
        if wanted is None:
            if not rounds:
                raise ConfigError(
                    f"{self.folder} has no complete checkpoint; a short run writes one only with `checkpoint.every`"
                )
            return rounds[-1]
        for round in rounds:
            if wanted in (f"round-{round}", checkpoint_name(round), str(round)):
                return round
        known = ", ".join(f"round-{round}" for round in rounds) or "none"
        raise ConfigError(f"{self.folder} has no checkpoint {wanted!r}; complete ones: {known}")

    def read_manifest(self, round: int) -> Manifest:
        """Read and verify the manifest of a round.

        Raises:
            ConfigError: the manifest is missing, torn, changed, or not a manifest.
        """
        path = self.round_folder(round) / MANIFEST_FILE
        try:
            document = json.loads(path.read_bytes())
            expected = document["sha256"]
            actual = _digest(_canonical(document["manifest"]))
            manifest = Manifest.model_validate(document["manifest"])
        except OSError as error:
            raise ConfigError(f"{path}: cannot be read ({error.strerror}){self._suggest_other_round(round)}") from error
        except (ValueError, TypeError, KeyError) as error:
            kind = "not a manifest" if isinstance(error, ValidationError) else "truncated, or not a manifest"
            raise ConfigError(f"{path}: {kind}{self._suggest_other_round(round)}") from error
        if expected != actual or manifest.round != round:
            raise ConfigError(f"{path}: changed (sha256 {actual}, not {expected}){self._suggest_other_round(round)}")
        return manifest

    def verify(self, manifest: Manifest, nodes: Iterable[int]) -> None:
        """Compare the files of `nodes` with the manifest. The evaluations count as a file of node 0.

        Raises:
            ConfigError: a file is missing or has other content; the message has both digests.
        """
        for node in nodes:
            for name in name_node_files(node):
                self.read_file(manifest, name)
            if node == 0 and METRICS_FILE in manifest.files:
                self.read_file(manifest, METRICS_FILE)

    def read_snapshot(self, manifest: Manifest, node: int) -> Snapshot:
        """Read the snapshot of a node.

        Raises:
            ConfigError: a file of the node is missing, changed, or not part of a checkpoint.
        """
        tensors_file, document_file = name_node_files(node)
        path = self.round_folder(manifest.round) / tensors_file
        # A large, intact file is read in parts, so that its bytes are not held in memory beside its tensors.
        is_in_parts = self.has_file(manifest, tensors_file) and manifest.files[tensors_file].bytes > pieces.LARGE_BYTES
        tensor_bytes = b"" if is_in_parts else self.read_file(manifest, tensors_file)
        document_bytes = self.read_file(manifest, document_file)
        try:
            document = json.loads(document_bytes)
            tensors = read_large_tensors(path) if is_in_parts else load(tensor_bytes)
            return Snapshot.from_document(document, tensors)
        except (ValueError, TypeError, KeyError, SafetensorError) as error:
            raise ConfigError(f"{path}: not a snapshot ({error}){self._suggest_other_round(manifest.round)}") from error

    def read_metrics(self, manifest: Manifest) -> list[Evaluation]:
        """Read the run's evaluations up to the checkpoint.

        Raises:
            ConfigError: the file is missing or changed.
        """
        lines = self.read_file(manifest, METRICS_FILE).splitlines() if METRICS_FILE in manifest.files else []
        return [Evaluation.model_validate_json(line) for line in lines]

    def has_file(self, manifest: Manifest, name: str) -> bool:
        """Whether this disk has the file `name`, with the digest that the manifest lists."""
        with suppress(OSError, KeyError):
            return digest_file(self.round_folder(manifest.round) / name) == manifest.files[name].sha256
        return False

    def find_file(self, manifest: Manifest, name: str) -> bytes | None:
        """Return the content of a file; None if it is missing or has another digest than the manifest lists."""
        with suppress(OSError):
            content = (self.round_folder(manifest.round) / name).read_bytes()
            return content if _digest(content) == manifest.files[name].sha256 else None
        return None

    def read_file(self, manifest: Manifest, name: str) -> bytes:
        """Return the content of a file; raise ConfigError if it is missing or not as the manifest lists it."""
        path = self.round_folder(manifest.round) / name
        try:
            expected = manifest.files[name]
            content = path.read_bytes()
        except KeyError as error:
            raise ConfigError(f"{path.with_name(MANIFEST_FILE)}: does not list {name}") from error
        except OSError as error:
            if isinstance(error, FileNotFoundError) and expected.host not in (None, gethostname()):
                absent = manifest.describe_files(file for file in manifest.files if not path.with_name(file).exists())
                raise ConfigError(
                    f"{path.parent} lacks {absent}; copy them here from the same folder on the hosts that wrote them"
                ) from error
            problem = f"cannot be read ({error.strerror}); sha256 {expected.sha256} is required"
            raise ConfigError(f"{path}: {problem}{self._suggest_other_round(manifest.round)}") from error
        actual = _digest(content)
        if actual != expected.sha256:
            raise ConfigError(
                f"{path}: truncated or changed: sha256 {actual} of {len(content)} bytes, required {expected.sha256} "
                f"of {expected.bytes}{self._suggest_other_round(manifest.round)}"
            )
        return content

    def _suggest_other_round(self, bad: int) -> str:
        """Return the end of an error message, which names the newest intact checkpoint other than round `bad`."""
        for round in reversed([round for round in self.list_rounds() if round != bad]):
            if self._is_complete(round, bad):
                return f"; round-{round} is complete: --from round-{round} resumes from it"
        return "; there is no other complete checkpoint"

    def _is_complete(self, round: int, bad: int) -> bool:
        """Whether the manifest and the files of a round are intact, so that the round can replace round `bad`.

        If the job had several hosts, only the files that this host should have are checked: the files whose names occur
        in its folder of either round.
        """
        try:
            document = json.loads((self.round_folder(round) / MANIFEST_FILE).read_bytes())
            manifest = Manifest.model_validate(document["manifest"])
            if document["sha256"] != _digest(_canonical(document["manifest"])):
                return False
            folders = (self.round_folder(round), self.round_folder(bad))
            local_names = {path.name for folder in folders for path in folder.iterdir()}
            names = [name for name, entry in manifest.files.items() if entry.host is None or name in local_names]
            return all(self.has_file(manifest, name) for name in names)
        except (OSError, ValueError, TypeError, KeyError):
            return False


def checkpoint_name(round: int) -> str:
    """Return the folder name of a checkpoint, such as `round-00000120`."""
    return f"round-{round:08d}"


def name_node_files(node: int) -> tuple[str, str]:
    """Return the names of a node's two files: the file of its tensors, and the JSON file of its other state."""
    return f"node-{node}.safetensors", f"node-{node}.json"


def _remove(folder: Path) -> None:
    """Remove a checkpoint, its manifest first, so that it is never half complete. Another rank may do the same."""
    with suppress(FileNotFoundError):
        for path in sorted(folder.iterdir(), key=lambda path: path.name != MANIFEST_FILE):
            path.unlink(missing_ok=True)
        folder.rmdir()
    flush_folder(folder.parent)


def _digest(content: bytes) -> str:
    return sha256(content).hexdigest()


def _canonical(body: Any) -> bytes:
    """Serialize JSON with sorted keys, so that equal contents have equal digests."""
    return json.dumps(body, sort_keys=True).encode()
