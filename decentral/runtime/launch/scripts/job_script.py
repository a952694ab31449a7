"""Render job scripts for clusters from the templates in `launch/templates/`, one for each launcher in `LAUNCHERS`.

A script resumes a run whose folder is not empty, so a job that a scheduler stopped can be submitted again.
"""

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import NamedTuple

import yaml
from jinja2 import Environment, FileSystemLoader, StrictUndefined

from decentral.config.shipped import find_shipped_folder
from decentral.errors import ConfigError, suggest_name
from decentral.runtime.launch.process_settings import CHECKPOINT_S
from decentral.runtime.launch.scripts import variables

NO_CONTROL = "must be printable text on one line"
WORD = r"[A-Za-z0-9][A-Za-z0-9._-]*"
OPTION_PATTERNS: dict[str, tuple[str, str]] = {
    "host_names": (r"[A-Za-z0-9][A-Za-z0-9._:-]*", "comma-separated host names, such as --hosts node1,node2"),
    "image": (r"[A-Za-z0-9][A-Za-z0-9._:/@-]*", "a container image, such as registry.example.org/me/train:1"),
    "partition": (rf"{WORD}(,{WORD})*", "a partition of your cluster (sinfo lists them)"),
    "account": (WORD, "an account of your cluster (`sacctmgr show associations` lists them)"),
    "qos": (WORD, "a quality of service of your cluster (`sacctmgr show qos` lists them)"),
    "mem": (r"\d+[KMGT]?", "the memory of each host in Slurm's format, such as 64G, or 0 for all of it"),
    "time": (r"(\d+-)?\d+(:\d+){0,2}", "a time in Slurm's format, such as 04:00:00 or 1-12"),
    "workdir": (r"/[A-Za-z0-9._/-]*[A-Za-z0-9._-]", "an absolute path without spaces"),
    "claim": (r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?", "the name of a PersistentVolumeClaim"),
    "gpu": (WORD, "a type of GPU, such as --gpu H100"),
}
"""The pattern that each option must match, and its description for errors.

Scripts contain these options without quotes, for example in an #SBATCH line.
"""
CPUS_PER_GPU = 4
"""By default a rank on a GPU gets at least so many cores: threads of NCCL and of the links run beside the main one."""


@dataclass(frozen=True, kw_only=True)
class Job:
    """Everything that a template needs to know of a run; templates see it as `job`.

    Raises:
        ConfigError: the ranks cannot be spread evenly, or a value is not safe in a script.
    """

    name: str  # of the experiment
    file: str  # experiment file, relative to the script's working folder
    text: str  # content of the file, for launchers that copy it to their containers
    overrides: tuple[str, ...]
    nodes: int  # total number of ranks
    ranks_per_host: int  # divides `nodes`
    threads: int  # of torch, per rank
    folder: str  # run folder, relative to the script's working folder
    here: str  # absolute path of the folder that the script is written to
    host_names: tuple[str, ...] = ()
    image: str = ""
    partition: str = ""
    account: str = ""
    qos: str = ""
    mem: str = ""  # of each host
    time: str = ""
    cpus_per_rank: int = 0  # 0 for the default of `rank_cpus`
    workers: int = 0  # processes that load data, per rank
    setup: str = ""  # shell command that runs before the ranks start
    workdir: str = "/workspace"
    claim: str = ""  # name of a PersistentVolumeClaim of Kubernetes
    as_root: bool = False
    gpu: str = ""  # type of the GPUs
    gpus_per_host: int = 0
    archive: str = ""  # of the user's files, for launchers that copy them to their containers
    absent: tuple[str, ...] = ()  # the user's files that are not in `archive`, so that the image must have them
    survives: bool = False  # whether the run goes on when a host fails
    ranks_per_node: int = 1  # divides `ranks_per_host`
    command: str = "train"  # of decentral: train, speedup or sweep
    options: tuple[str, ...] = ()  # further flags of the command
    cell_ranks: tuple[int, ...] = ()  # of a sweep, the ranks of each cell; `nodes` is the largest
    hosts: int = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "hosts", self.nodes // self.ranks_per_host)
        count = self.ranks_per_node
        nodes = f"{self.nodes} nodes" if count == 1 else f"{self.nodes // count} nodes of {count} ranks"
        if self.nodes % self.ranks_per_host:
            candidates = range(count, min(self.nodes, 4096) + 1, count)
            divisors = [ranks for ranks in candidates if self.nodes % ranks == 0]
            nearest = min(divisors, key=lambda ranks: abs(ranks - self.ranks_per_host))  # the smaller one in a tie
            raise ConfigError(
                f"{nodes} cannot be spread evenly at {self.ranks_per_host} ranks per host; "
                f"use --ranks-per-host {nearest}, or another --nodes"
            )
        if uneven := [
            ranks for ranks in self.cell_ranks if ranks > self.ranks_per_host and ranks % self.ranks_per_host
        ]:
            raise ConfigError(
                f"a cell's {uneven[0]} ranks cannot be spread evenly at {self.ranks_per_host} ranks per host; "
                "use another --ranks-per-host"
            )
        if self.host_names and len(self.host_names) != self.hosts:
            raise ConfigError(
                f"--hosts names {len(self.host_names)} hosts; {nodes} at {self.ranks_per_host} ranks per "
                f"host need {self.hosts}"
            )
        for name, (form, required) in OPTION_PATTERNS.items():
            self._check_form(name, form, required)
        for text in (self.file, self.folder, self.here, self.setup, *self.overrides, *self.absent):
            if not text.isprintable():
                raise ConfigError(f"{text[:80]!r} {NO_CONTROL}, to be safe in a script")

    def _check_form(self, name: str, form: str, required: str) -> None:
        given = getattr(self, name)
        values = given if isinstance(given, tuple) else (given,)
        for value in values:
            if value and not re.fullmatch(form, value):
                raise ConfigError(f"found {value[:80]!r}; required: {required}")

    @property
    def is_simulated(self) -> bool:
        """Whether one process simulates the nodes, so that no ranks are started."""
        return "--simulated" in self.options

    @property
    def cell_hosts(self) -> list[int]:
        """The hosts that each cell of a sweep uses."""
        return [max(ranks // self.ranks_per_host, 1) for ranks in self.cell_ranks]

    @property
    def rank_cpus(self) -> int:
        """Cores that the job requests for each rank."""
        return self.cpus_per_rank or max(self.threads + self.workers, CPUS_PER_GPU if self.gpus_per_host else 1)

    @property
    def placeholders(self) -> list[str]:
        """Host names that a script contains if the user gives none."""
        return ["localhost"] if self.hosts == 1 else [f"HOST{number}" for number in range(self.hosts)]

    @property
    def label(self) -> str:
        """Name for Kubernetes: at most 50 lowercase letters, digits and dashes, beginning with a letter."""
        text = re.sub(r"[^a-z0-9]+", "-", self.name.lower()).strip("-")
        return (text if text[:1].isalpha() else f"run-{text}")[:50].strip("-")


def count_gpus(device: str, ranks_per_host: int) -> int:
    """Return how many GPUs a host needs for an experiment's `device`: one per rank, if it does not name one."""
    if device == "cpu":
        return 0
    _, _, number = device.partition(":")
    return int(number) + 1 if number else ranks_per_host


class Launcher(NamedTuple):
    """A way to start a job on a cluster: its templates, the command that submits the first file, and its options."""

    files: Mapping[str, str]  # name of a template -> suffix of its rendered file
    submit: str  # format string of the command
    takes: frozenset[str]  # optional fields of Job that the launcher supports
    needs: frozenset[str] = frozenset()  # optional fields of Job that the launcher requires


def _define_launcher(
    template: str, submit: str, takes: str, needs: str = "", more: Mapping[str, str] | None = None
) -> Launcher:
    """Build a `Launcher`. `takes` and `needs` are field names, separated by spaces; `more` has further templates."""
    suffix = template.removesuffix(".j2")
    files = {template: suffix} | dict(more or {})
    return Launcher(files, submit, frozenset(takes.split()), frozenset(needs.split()))


SLURM_OPTIONS = "partition account qos mem time cpus_per_rank setup gpu"
KUBERNETES_OPTIONS = "image workdir setup cpus_per_rank"
HOSTFILE = {"hostfile.j2": "hostfile"}
LAUNCHERS: dict[str, Launcher] = {
    "torchrun": _define_launcher("torchrun.sh.j2", "bash {script}{first}", "host_names setup"),
    "mpirun": _define_launcher("mpirun.sh.j2", "bash {script}", "host_names setup as_root", more=HOSTFILE),
    "slurm-srun": _define_launcher("slurm-srun.sh.j2", "sbatch {script}", SLURM_OPTIONS),
    "slurm-torchrun": _define_launcher("slurm-torchrun.sh.j2", "sbatch {script}", SLURM_OPTIONS),
    "kubernetes": _define_launcher("kubernetes.yaml.j2", "kubectl apply -f {script}", KUBERNETES_OPTIONS, "image"),
    "kubernetes-mpi": _define_launcher(
        "kubernetes-mpi.yaml.j2", "kubectl apply -f {script}", f"{KUBERNETES_OPTIONS} claim as_root", "image"
    ),
    "skypilot": _define_launcher("skypilot.yaml.j2", "sky launch -c {label} {script}", "image setup gpu cpus_per_rank"),
}
ALIASES = {"slurm": "slurm-torchrun"}
SLURM = frozenset({"slurm-srun", "slurm-torchrun"})
CARRIES_FILE = frozenset({"kubernetes", "kubernetes-mpi"})
"""Launchers whose job includes the experiment file, named after the experiment, for their containers."""
STARTS_MPI = frozenset({"mpirun", "slurm-srun", "kubernetes-mpi"})
"""Launchers under which `transport: mpi` can run."""
STARTS_HOSTS_APART = frozenset({"torchrun", "kubernetes", "skypilot"})
"""Launchers whose script runs once on each host, and so cannot make one secret for all."""
OPTIONS = {"host_names": "--hosts", "as_root": "--as-root", "cpus_per_rank": "--cpus-per-rank"}
"""Command-line options for fields of Job, if not `--field`."""


class RenderedJob(NamedTuple):
    """The files of a job, and the command that submits it."""

    files: dict[str, str]  # file name -> text; the first is what is submitted
    submit: str
    secret_file: str = ""  # name of the file with the job's secret, unless the script makes one


def resolve_launcher(name: str) -> str:
    """Return the launcher of a name or an alias.

    Raises:
        ConfigError: the name is unknown.
    """
    known = ALIASES.get(name, name)
    if known not in LAUNCHERS:
        raise ConfigError(f"--with {name}: no such launcher{suggest_name(name, [*LAUNCHERS, *ALIASES])}")
    return known


def check_options(launcher: str, job: Job) -> None:
    """Check that a job has all options that its launcher requires, and none that the launcher would ignore.

    Raises:
        ConfigError: an option is missing or not supported.
    """
    definition = LAUNCHERS[launcher]
    optional = frozenset().union(*(other.takes for other in LAUNCHERS.values()))
    given = {f.name for f in fields(job) if f.name in optional and getattr(job, f.name) != f.default}
    if unsupported := given - definition.takes:
        name = min(unsupported)
        supporting = ", ".join(other for other in LAUNCHERS if name in LAUNCHERS[other].takes)
        raise ConfigError(f"--with {launcher} does not support {_spell_option(name)}; it is for {supporting}")
    if missing := definition.needs - given:
        name = min(missing)
        raise ConfigError(f"--with {launcher} needs {_spell_option(name)}: {OPTION_PATTERNS[name][1]}")
    if launcher not in SLURM and (job.cell_ranks or job.is_simulated):
        found = "a sweep" if job.cell_ranks else "--simulated"
        raise ConfigError(
            f"found {found}, which needs --with slurm or slurm-srun; or run `decentral {job.command}` on one machine"
        )
    if 0 < job.cpus_per_rank < job.threads:
        raise ConfigError(
            f"found --cpus-per-rank {job.cpus_per_rank} for `threads: {job.threads}`; required: a core for each thread"
        )
    if job.gpu and not job.gpus_per_host:
        raise ConfigError(f"--gpu {job.gpu} for an experiment on the CPU; set -s device=cuda, or omit --gpu")
    if launcher == "skypilot" and job.gpus_per_host and not job.gpu:
        raise ConfigError(f"--with skypilot needs --gpu for an experiment on GPUs: {OPTION_PATTERNS['gpu'][1]}")
    if launcher == "skypilot" and job.file.startswith("../"):
        raise ConfigError(
            f"{job.file} is outside {job.here}, the only folder that SkyPilot copies to its hosts; write the task to a "
            "folder above the experiment with -o"
        )


def _spell_option(name: str) -> str:
    return OPTIONS.get(name, f"--{name}")


def render(launcher: str, job: Job, script: str) -> RenderedJob:
    """Render the launcher's files for a job, and the command that submits it.

    Args:
        launcher: a key of LAUNCHERS.
        script: name of the first file; the others have the same stem.

    Raises:
        ConfigError: an option is missing or not supported.
    """
    check_options(launcher, job)
    definition = LAUNCHERS[launcher]
    first, *others = definition.files
    extension = definition.files[first].rpartition(".")[2]
    stem = script.removesuffix(f".{extension}")
    names = {first: script} | {other: f"{stem}.{definition.files[other]}" for other in others}
    beside = {definition.files[template]: name for template, name in names.items()}  # file names by suffix
    secret_file = f"{stem}.secret" if launcher in STARTS_HOSTS_APART and job.hosts > 1 else ""
    environment = _build_environment()
    texts = {
        name: environment.get_template(template).render(job=job, script=script, beside=beside, secret_file=secret_file)
        for template, name in names.items()
    }
    arguments = ""  # that the user must fill in on each host
    if job.hosts > 1:
        arguments = " NUMBER" if job.host_names else " FIRST_HOST NUMBER"
    submit = definition.submit.format(script=shlex.quote(script), first=arguments, label=job.label)
    return RenderedJob(texts, submit, secret_file)


def _build_environment() -> Environment:
    environment = Environment(
        loader=FileSystemLoader(find_shipped_folder("launch") / "templates"),
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
        autoescape=False,  # for HTML; the filters below quote for shell and YAML
    )
    environment.globals["checkpoint_s"] = CHECKPOINT_S
    environment.globals["variables"] = variables
    environment.filters |= {
        "sh": shlex.quote,
        "patterns": lambda names: " | ".join(names.split()),
        "yaml": quote_yaml,
        "literal": to_literal_yaml,
        "kubernetes": escape_kubernetes,
    }
    return environment


def quote_yaml(text: str) -> str:
    """Convert text to a YAML scalar in double quotes, on one line."""
    return yaml.safe_dump(text, default_style='"', allow_unicode=True, width=float("inf")).rstrip("\n")


def to_literal_yaml(text: str) -> str:
    """Convert text to a literal YAML block if templates can indent it, else to a quoted scalar."""
    literal = yaml.safe_dump(text, default_style="|", allow_unicode=True, width=float("inf"))
    return literal.rstrip("\n") if literal.startswith(("|\n", "|-\n")) else quote_yaml(text)


def escape_kubernetes(text: str) -> str:
    """Escape text for arguments and variables, where Kubernetes expands `$(NAME)` and `$$`."""
    return re.sub(r"\$(?=[$(])", "$$", text)
