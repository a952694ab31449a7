"""Creates and locks run folders, and writes a run's description, evaluations and final models into them.

The file `started.json` marks a run folder. Its content identifies the run, and the command that works in the folder
holds a lock on it.
"""

import errno
import fcntl
import json
import os
import platform
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, TextIO

import networkx as nx

from decentral import __version__
from decentral.config import Experiment
from decentral.config.notices import print_stderr
from decentral.config.resolved_methods import ResolvedMethod
from decentral.config.stored_names import migrate_settings
from decentral.errors import ConfigError
from decentral.experiment.results.conditions import Network, TopologySummary
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.results.privacy_ledger import LEDGER_FILE, copy_void_reasons
from decentral.runtime.atomic_write import name_in_errors, write_atomically
from decentral.topology.analysis.effective_neighbors import compute_effective_neighbors
from decentral.topology.analysis.spectrum import EXACT_NODES
from decentral.topology.analysis.summary import mean_matrix_and_gap
from decentral.topology.auto.plan import PLAN_FILE
from decentral.topology.auto.request import write_plan
from decentral.topology.topology import Topology

PACKAGES = ("torch", "numpy", "networkx", "scipy", "pydantic", "safetensors", "scikit-learn", "pyarrow", "pillow")
GAMMA = 0.9
"""Decay gamma in the effective number of neighbors: at 0.9, what a node receives counts for about ten rounds."""
NETWORK_VARIABLE = "NETLAB_LINK"
"""Environment variable in which the network lab describes its links, as the JSON of a `Network`."""
AVERAGED_MODEL_FILE = "average.safetensors"
"""File of the run's last averaged model; if it is missing, the mean of the nodes' models is the same."""
EXPERIMENT_FILE = "experiment.json"
"""Experiment file of a run whose settings come from Python; it may exist before the run."""
_HARMLESS_FILES = ("started.json", "consensus_steps.json", EXPERIMENT_FILE, LEDGER_FILE)
"""Files of a command that ended before training which cannot mislead a later run in the same folder."""
_DESCRIPTION_FILE = re.compile(r"(config|versions|topology|data|encoding|job|chaos)\.json|plan\.yaml")
"""Other files that a command may write before its first evaluation."""
_WORK_FOLDER = re.compile(r"rounds|tune|\d\d-.+")
"""Folders that a command may create before its first evaluation; the last pattern is `method_folder_name`'s."""


def name_run_folder(name: str) -> Path:
    """Return the path of a new run folder, `runs/<name>-<time>`."""
    return Path("runs") / f"{name}-{datetime.now(UTC):%Y%m%d-%H%M%S-%f}"[:-3]


def create_run_folder(out: Path | None, name: str) -> Path:
    """Create the folder of a new run: `out`, or `runs/<name>-<time>`.

    `out` may be the folder of a command that ended without any result, for example because its file was refused. Such a
    command cannot tidy up, since launchers kill all ranks when the first one ends. Commands therefore hold
    `lock_run_folder` while they run, and an unlocked folder without results is taken over.

    Raises:
        ConfigError: the folder has other content, another command runs in it, or it cannot be created.
    """
    folder = out or name_run_folder(name)
    try:
        if folder.exists() and not folder.is_dir():
            raise ConfigError(f"{folder} is a file; give a folder with --out")
        if _is_begun_without_results(folder) and _take_over(folder):
            return folder
        if folder.exists() and any(path.name not in (EXPERIMENT_FILE, LEDGER_FILE) for path in folder.iterdir()):
            raise ConfigError(f"{folder} exists and is not empty; give another folder with --out, or move it away")
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / "started.json").open("x") as claim:  # fails for the second of two commands at the same moment
            claim.write(format_start())
    except FileExistsError as error:
        raise ConfigError(f"another command has just started in {folder}; give another folder with --out") from error
    except OSError as error:
        raise ConfigError(f"{folder}: cannot be created ({error.strerror}); give another with --out") from error
    return folder


def _is_begun_without_results(folder: Path) -> bool:
    """Whether a command has begun in the folder, and has written only what comes before its first evaluation."""
    if not (folder / "started.json").exists():
        return False
    for path in folder.iterdir():
        pattern = _WORK_FOLDER if path.is_dir() else _DESCRIPTION_FILE
        if path.name not in _HARMLESS_FILES and not pattern.fullmatch(path.name):
            return False
    return not any(folder.rglob("metrics.jsonl"))


def _take_over(folder: Path) -> bool:
    """Claim the folder of a command that ended without results, and move aside what could mislead the new run.

    Returns:
        Whether the folder was claimed. False if the file system has no locks, so that the other command may still run.

    Raises:
        ConfigError: the command still runs.
    """
    with _open_claim(folder) as claim:
        if not try_lock(claim.fileno()):
            return False
        if any(path.name not in _HARMLESS_FILES for path in folder.iterdir()):
            kept = move_run_aside(folder, staying=_HARMLESS_FILES)
            print_stderr(f"the last command in {folder} ended without results; its files were moved to {kept}")
        claim.truncate()  # in place, since the lock belongs to this file
        claim.write(format_start())
    return True


def open_comparison_folder(out: Path | None, name: str, continues: bool) -> Path:
    """Return the folder of a comparison: `out` if `continues` and a comparison has begun there, or else a new folder.

    Raises:
        ConfigError: the folder cannot be created, or has a run of another command.
    """
    if not continues or out is None or not read_start(out):
        return create_run_folder(out, name)
    if (out / "metrics.jsonl").exists():
        raise ConfigError(f"{out} has a single run, not a comparison; resume it with `decentral train --resume {out}`")
    return out


def check_begun(folder: Path) -> None:
    """Raise ConfigError unless a run has begun in the folder."""
    if not read_start(folder):
        raise ConfigError(f"{folder} is not a run folder: it has no started.json; give the folder of an earlier run")


def format_start(*, has_earlier_defaults: bool = False) -> str:
    """Return the content of `started.json` for a run that begins now; see `config/earlier_defaults.py`."""
    defaults = {} if has_earlier_defaults else {"defaults": "0.6"}
    return json.dumps({"started": datetime.now(UTC).isoformat(), **defaults}) + "\n"


def has_earlier_defaults(folder: Path) -> bool:
    """Whether release 0.5 or an earlier one has begun a folder, or the sweep that it belongs to."""
    start = read_start(folder)
    return '"started"' in start and '"defaults"' not in start


def read_start(folder: Path) -> str:
    """Return the content of a folder's `started.json`, which identifies the run; empty if the file is missing."""
    path = folder / "started.json"
    return path.read_text() if path.exists() else ""


def adopt_run_folder(folder: Path, start: str, *, resumes: bool) -> None:
    """Create this host's copy of a run folder, unless the host already sees the folder, as on a shared disk.

    Args:
        start: content of the run's `started.json`.
        resumes: whether the run continues an earlier one. If not, the files of another run are moved aside.
    """
    folder.mkdir(parents=True, exist_ok=True)
    with lock_among_ranks(folder):
        existing_start = read_start(folder)
        if existing_start == start or (existing_start and resumes):
            return
        if not resumes and any((folder / name).exists() for name in ("config.json", "checkpoints", "models")):
            kept = move_run_aside(folder)
            print_stderr(f"{folder} on {platform.node()} contained another run, which was moved to {kept}")
        write_atomically(folder / "started.json", start.encode())


@contextmanager
def lock_among_ranks(folder: Path) -> Iterator[None]:
    """Keep this host's other ranks out of the context."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        with suppress(OSError):  # NFS cannot lock folders
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def create_attempt_folder(run: Path) -> Path:
    """Create a new folder `RUN.attempt-N` beside a run's own."""
    run = run if run.name else run.resolve()  # `--out .`
    number = 1
    while True:
        folder = run.with_name(f"{run.name}.attempt-{number}")
        with suppress(FileExistsError):
            folder.mkdir()
            return folder
        number += 1


def move_run_aside(folder: Path, staying: Sequence[str] = (EXPERIMENT_FILE, LEDGER_FILE)) -> Path:
    """Move a run's files into a new folder beside its own, `RUN.attempt-N`, and return the new folder.

    Args:
        staying: names of files that are not moved. The privacy ledger stays, since privacy that is spent stays spent.
    """
    kept = create_attempt_folder(folder)
    copy_void_reasons(folder, kept)
    for path in list(folder.iterdir()):
        if path.name not in staying:
            path.rename(kept / path.name)
    return kept


def method_folder_name(index: int, label: str) -> str:
    """Return the name of a method's folder in a comparison, such as `00-dsgd-ring` for the first, dsgd ring."""
    return f"{index:02d}-{re.sub('[^A-Za-z0-9=.]+', '-', label).strip('.-')}"[:255]  # the limit of file systems


_NO_LOCKS = (errno.ENOSYS, errno.ENOLCK, errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP)


@contextmanager
def lock_run_folder(folder: Path) -> Iterator[None]:
    """Lock a run folder against other commands; the lock ends with the process, even if it is killed.

    Raises:
        ConfigError: another command runs in the folder, or it is not a run folder.
    """
    if not (folder / "started.json").exists():
        check_begun(folder)
    with _open_claim(folder) as claim:
        try_lock(claim.fileno())
        yield


@contextmanager
def _open_claim(folder: Path) -> Iterator[TextIO]:
    """Open the file that holds a run folder's lock; a failure to lock it within the context is a ConfigError."""
    try:
        with (folder / "started.json").open("r+") as claim:
            yield claim
    except BlockingIOError as error:
        raise ConfigError(f"another command is running in {folder}; wait for it to finish, or stop it") from error


def try_lock(descriptor: int, *, waits: bool = False) -> bool:
    """Lock an open file; return False if its file system has no locks, as on some Lustre and NFS mounts.

    Raises:
        BlockingIOError: another process holds the lock, and this one is not to wait.
    """
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX if waits else fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in _NO_LOCKS:
            raise
        return False
    return True


def write_json(path: Path, document: Any) -> None:
    """Write a JSON document atomically."""
    write_atomically(path, (json.dumps(document, indent=2, allow_nan=False) + "\n").encode())


@cache
def collect_versions() -> dict[str, str]:
    """Return the versions of packages and Python, the platform and the number of cores."""
    versions = {"decentral": __version__, "python": platform.python_version()}
    for package in PACKAGES:
        try:
            versions[package] = version(package)
        except PackageNotFoundError:
            continue
    return versions | {"platform": platform.platform(), "cores": str(os.cpu_count())}


def read_network() -> Network | None:
    """Read the network lab of this process from the environment; None outside a lab."""
    text = os.environ.get(NETWORK_VARIABLE)
    return None if text is None else Network.model_validate_json(text)


def summarize_topology(topology: Topology) -> TopologySummary:
    """Summarize a graph and its weights, averaged over the turns of its schedule."""
    mean, gap = mean_matrix_and_gap(topology)
    rows = [mean.row(node).weights for node in range(topology.nodes)]
    is_computable = topology.schedule.kind != "column-stochastic" and topology.nodes <= EXACT_NODES
    neighbors = compute_effective_neighbors(topology).at(GAMMA) if is_computable else None
    return TopologySummary(
        nodes=topology.nodes,
        edges=[(i, j, (rows[i].get(j, 0.0) + rows[j].get(i, 0.0)) / 2) for i, j in topology.edges],
        self_weights=[row[node] for node, row in enumerate(rows)],
        spectral_gap=gap,
        max_degree=max((len(topology.neighbors(node)) for node in range(topology.nodes)), default=0),
        effective_neighbors=neighbors and neighbors.mean,
        plan=topology.plan,
        names=nx.get_node_attributes(topology.graph, "name") or None,
    )


def read_run_settings(folder: Path) -> dict[str, Any]:
    """Return the settings in a run's `config.json`, with today's paths of this package's classes and functions.

    Raises:
        OSError, ValueError: the file is missing or damaged.
    """
    settings: dict[str, Any] = migrate_settings(json.loads((folder / "config.json").read_bytes()))
    return settings


def write_run_description(
    folder: Path, experiment: Experiment, method: ResolvedMethod, seed: int, topology: Topology | None
) -> None:
    """Write `config.json`, `versions.json` and `topology.json`: all that the run depends on."""
    experiment_settings = experiment.model_dump(mode="json", exclude={"compare", "baselines", "tune"})
    run_settings = {
        "label": method.label,
        "algorithm": method.algorithm.model_dump(mode="json"),
        "topology": method.topology.model_dump(mode="json"),
        "optimizer": method.optimizer.model_dump(mode="json"),
        "participation": method.participation.model_dump(mode="json") if method.participation else None,
        **method.local_training.to_document(),
        "seed": seed,
        "root": str(experiment.folder.resolve()),
    }
    write_json(folder / "config.json", experiment_settings | run_settings)
    write_json(folder / "versions.json", collect_versions())
    if topology is None:
        return
    if topology.plan is not None:
        write_plan(topology.plan, folder / PLAN_FILE)
    summary = summarize_topology(topology).model_dump(mode="json")
    write_json(folder / "topology.json", {"name": topology.name} | summary)


class MetricsWriter:
    """Writer of a run's `metrics.jsonl`, which appends each evaluation as soon as it is known.

    Several processes may write the same evaluations to one file.

    Attributes:
        content: the bytes of the file, as this process has written them.
    """

    def __init__(self, folder: Path) -> None:
        self._path = folder / "metrics.jsonl"
        self.content = b""

    @property
    def evaluations(self) -> list[Evaluation]:
        """All evaluations so far."""
        return [*map(Evaluation.model_validate_json, self.content.splitlines())]

    def __call__(self, row: Evaluation) -> None:
        self.write(self.content + format_metrics([row]))

    def read_file(self) -> bytes:
        """Return the complete lines of the file on disk, whichever process wrote them."""
        on_disk = self._path.read_bytes() if self._path.exists() else b""
        return on_disk[: on_disk.rfind(b"\n") + 1]

    def write(self, content: bytes) -> None:
        """Make `content` the file's content. If it extends the previous content, only the new lines are written."""
        before = self.content
        self.content = content
        size = self._path.stat().st_size if self._path.exists() else 0
        if not content.startswith(before) or size not in (len(before), len(content)):
            write_atomically(self._path, content)
        elif size < len(content):
            # Not opened for appending: another process may be writing the same bytes to the same place.
            with name_in_errors(self._path), open(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
                file.seek(size)
                file.write(content[size:])


def format_metrics(rows: Sequence[Evaluation]) -> bytes:
    """Return the lines of a `metrics.jsonl`."""
    return "".join(row.model_dump_json() + "\n" for row in rows).encode()


def read_metrics(path: Path) -> list[Evaluation]:
    """Read the evaluations in a `metrics.jsonl`, without a last line that a crash has cut short."""
    lines = path.read_text(encoding="utf-8").splitlines(keepends=True)
    return [Evaluation.model_validate_json(line) for line in lines if line.endswith("\n")]


def locate_model(folder: Path, node: int) -> Path:
    """Return the file of a node's final model."""
    return folder / "models" / f"node-{node}.safetensors"
