"""`decentral launch FILE --with LAUNCHER`: write the script or manifest that runs an experiment on a cluster."""

import os
import warnings
from datetime import UTC, datetime
from pathlib import Path
from secrets import token_hex
from shlex import quote
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson, File, Overrides, Simulated, Tune, Vary, add_override, add_swept_keys
from decentral.config.notices import print_stderr
from decentral.errors import ConfigError, Notice
from decentral.experiment.report.console import stdout

if TYPE_CHECKING:
    from decentral.config import Experiment
    from decentral.config.loading import LoadedExperiment
    from decentral.runtime.launch.scripts.job_script import Job, RenderedJob

With = Annotated[
    str,
    typer.Option(
        "--with",
        metavar="LAUNCHER",
        show_default=False,
        help="torchrun, mpirun, slurm (slurm-torchrun), slurm-srun, kubernetes, kubernetes-mpi or skypilot.",
    ),
]
Nodes = Annotated[
    int | None,
    typer.Option(
        "--nodes",
        min=1,
        metavar="N",
        help="Nodes of the graph; default: the file's. Not hosts: see --ranks-per-host.",
    ),
]
PerHost = Annotated[
    int | None,
    typer.Option("--ranks-per-host", min=1, metavar="R", help="Ranks on each host; default: those of one node."),
]
PerNode = Annotated[
    str | None,
    typer.Option(
        "--ranks-per-node", metavar="R", help="Ranks of each node, or `host` for all of a host; default: the file's."
    ),
]
Hosts = Annotated[str, typer.Option("--hosts", metavar="A,B,...", help="Names of the hosts (torchrun, mpirun).")]
Image = Annotated[
    str, typer.Option("--image", metavar="IMAGE", help="Container image (kubernetes, kubernetes-mpi, skypilot).")
]
Partition = Annotated[str, typer.Option("--partition", metavar="NAME", help="Slurm partition.")]
Account = Annotated[str, typer.Option("--account", metavar="NAME", help="Slurm account that the job is charged to.")]
Qos = Annotated[str, typer.Option("--qos", metavar="NAME", help="Slurm quality of service.")]
Mem = Annotated[str, typer.Option("--mem", metavar="SIZE", help="Memory of each host (slurm), such as 64G.")]
CpusPerRank = Annotated[
    int | None,
    typer.Option(
        "--cpus-per-rank",
        min=1,
        metavar="C",
        help="Cores to request for each rank; default: its threads and data workers, on a GPU at least 4.",
    ),
]
Time = Annotated[str, typer.Option("--time", metavar="TIME", help="Slurm time limit, such as 04:00:00.")]
Setup = Annotated[
    str, typer.Option("--setup", metavar="COMMAND", help="Shell command to run first, such as 'module load openmpi'.")
]
WorkDir = Annotated[str, typer.Option("--workdir", metavar="DIR", help="Working folder in the container.")]
Claim = Annotated[
    str, typer.Option("--claim", metavar="NAME", help="PersistentVolumeClaim for the run folder (kubernetes-mpi).")
]
Gpu = Annotated[
    str, typer.Option("--gpu", metavar="TYPE", help="Type of the GPUs, such as H100 (slurm; needed for skypilot).")
]
AsRoot = Annotated[bool, typer.Option("--as-root", help="Let Open MPI run as root, as in many containers.")]
RunFolder = Annotated[Path | None, typer.Option("--out", metavar="DIR", help="Run folder of the job.")]
Output = Annotated[
    Path | None, typer.Option("-o", "--output", metavar="FILE", help="File to write; default: NAME.LAUNCHER.sh.")
]
Command = Annotated[
    str,
    typer.Option(
        "--command",
        metavar="COMMAND",
        help="train, speedup or sweep; default: sweep if the file has one, speedup with --simulated or --tune.",
    ),
]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Print the files and write nothing.")]
Force = Annotated[bool, typer.Option("--force", help="Overwrite existing files.")]


def launch(
    file: File,
    with_: With,
    nodes: Nodes = None,
    ranks_per_host: PerHost = None,
    set_: Overrides = None,
    hosts: Hosts = "",
    image: Image = "",
    partition: Partition = "",
    time: Time = "",
    setup: Setup = "",
    workdir: WorkDir = "/workspace",
    claim: Claim = "",
    as_root: AsRoot = False,
    gpu: Gpu = "",
    out: RunFolder = None,
    output: Output = None,
    dry_run: DryRun = False,
    force: Force = False,
    json: AsJson = False,
    account: Account = "",
    qos: Qos = "",
    mem: Mem = "",
    cpus_per_rank: CpusPerRank = None,
    ranks_per_node: PerNode = None,
    command: Command = "",
    vary: Vary = None,
    simulated: Simulated = False,
    tune: Tune = False,
) -> None:
    """Write a script that trains, compares or sweeps on a cluster, and print the command that submits it.

    Nothing is started. 8 nodes of one rank with --ranks-per-host 4 use 2 hosts; with --ranks-per-node host they use 8,
    and each has 4 ranks. With `device: cuda` or `auto`, the job requests a GPU for each rank. If a run was
    interrupted, the same script goes on from its newest checkpoint, or with the runs that have not finished. A sweep
    becomes a Slurm array with a task for each cell.
    """
    from decentral.config.loading import find_experiment, load_experiment
    from decentral.runtime.launch.scripts.job_script import (
        CARRIES_FILE,
        LAUNCHERS,
        STARTS_MPI,
        Job,
        count_gpus,
        render,
        resolve_launcher,
    )
    from decentral.runtime.launch.scripts.own_files import OwnFiles, collect_own_files

    launcher = resolve_launcher(with_)
    overrides = add_swept_keys(set_ or [], vary)
    if nodes is not None:
        overrides = add_override(overrides, "nodes", str(nodes), "--nodes")
    if ranks_per_node is not None:
        overrides = add_override(overrides, "ranks_per_node", ranks_per_node, "--ranks-per-node")
    loaded = load_experiment(file, overrides)
    source = find_experiment(file)
    experiment = loaded.experiment
    if experiment.transport.name == "mpi" and launcher not in STARTS_MPI:
        with loaded.document.locate_errors():
            problem = f"--with {launcher} starts no MPI; use --with {', '.join(sorted(STARTS_MPI))}, or transport: auto"
            raise ConfigError(problem, (*experiment.transport.path, "name"))
    options = ("--simulated",) * simulated + ("--tune",) * tune
    command = _choose_command(command, experiment, options)
    if command == "sweep" and nodes is not None and "nodes" in experiment.sweep:
        raise ConfigError(f"found --nodes {nodes} for a sweep over nodes; give their numbers by --vary nodes=A,B,...")
    cells = _list_experiments(loaded, command, tune)
    if simulated and ranks_per_host is not None:
        raise ConfigError("--ranks-per-host with --simulated, which takes one process; leave one of them out")
    with loaded.document.locate_errors():
        counts = [_count_ranks(cell, ranks_per_host) if not simulated else _Ranks(1, 1, 1) for cell in cells]
    total, node_ranks, ranks_per_host = max(counts)
    threads = max(cell.threads for cell in cells)
    suffix = next(iter(LAUNCHERS[launcher].files.values()))
    target = output or Path(f"{experiment.name}.{suffix}")
    carried = launcher in CARRIES_FILE
    named = str(file) if source != file else _relative_path(target.parent, file)  # a shipped one keeps its name
    own = collect_own_files(experiment) if carried else OwnFiles()
    if own.absent:
        warnings.warn(
            f"the manifest cannot bring {', '.join(own.absent)}; put them into the image, in {workdir}",
            Notice,
            stacklevel=2,
        )
    job = Job(
        name=experiment.name,
        file=f"{experiment.name}.yaml" if carried else named,
        text=source.read_text(encoding="utf-8"),
        overrides=tuple(overrides),
        nodes=total,
        ranks_per_node=node_ranks,
        ranks_per_host=ranks_per_host,
        threads=threads,
        folder=_run_folder(experiment, out, None if carried else target.parent),
        here=str(target.parent.resolve()),
        host_names=tuple(name.strip() for name in hosts.split(",")) if hosts else (),
        image=image,
        partition=partition,
        account=account,
        qos=qos,
        mem=mem,
        time=time,
        cpus_per_rank=cpus_per_rank or 0,
        workers=max(cell.workers for cell in cells),
        setup=setup,
        workdir=workdir,
        claim=claim,
        as_root=as_root,
        gpu=gpu,
        gpus_per_host=max(count_gpus(cell.device, ranks_per_host) for cell in cells),
        archive=own.archive,
        absent=own.absent,
        survives=experiment.transport.survive and command == "train",
        command=command,
        options=options,
        cell_ranks=tuple(count.total for count in counts) if command == "sweep" else (),
    )
    rendered = render(launcher, job, target.name)
    _warn_of_dropped_runs(experiment, command)
    if command == "train":
        _warn_without_checkpoints(experiment)
    if not dry_run:
        _write_files(rendered, target.parent, force)
        if rendered.secret_file:
            _make_secret(target.parent / rendered.secret_file, launcher, job)
    _print_job(rendered, job, target.parent, dry_run, json)


def _choose_command(given: str, experiment: "Experiment", options: tuple[str, ...]) -> str:
    """Return the command of the job, given the flags that only comparisons take."""
    if given not in ("", "train", "speedup", "sweep"):
        raise ConfigError(f"found --command {given}; required: train, speedup or sweep")
    if given == "train" and options:
        raise ConfigError(f"{options[0]} is for speedup and sweep; leave it out, or give --command speedup")
    return given or ("sweep" if experiment.sweep else "speedup" if options else "train")


def _list_experiments(loaded: "LoadedExperiment", command: str, tune: bool) -> "list[Experiment]":
    """Return the experiment of each task of the job."""
    from decentral.experiment.sweep.cells import list_cells

    experiments = [cell.experiment for cell in list_cells(loaded)] if command == "sweep" else [loaded.experiment]
    if tune and any(experiment.tune is None for experiment in experiments):
        raise ConfigError("found --tune without `tune:` in the file; add it, such as `tune: {trials: 8}`")
    return experiments


def _warn_of_dropped_runs(experiment: "Experiment", command: str) -> None:
    """Name what the file asks for, and the job does not run."""
    if experiment.sweep and command != "sweep":
        warnings.warn("the job leaves the file's sweep out; --command sweep runs it", Notice, stacklevel=2)
    further = {
        "the methods in compare": experiment.compare,
        "the baselines": "baselines" in experiment.model_fields_set and experiment.baselines,
        f"seeds {', '.join(map(str, experiment.seeds[1:]))}": experiment.seeds[1:],
    }
    if command == "train" and (dropped := [words for words, given in further.items() if given]):
        text = f"the job trains one method at seed {experiment.seeds[0]}; --command speedup also runs "
        warnings.warn(text + " and ".join(dropped), Notice, stacklevel=2)


class _Ranks(NamedTuple):
    total: int
    of_node: int
    of_host: int


def _count_ranks(experiment: "Experiment", ranks_per_host: int | None) -> _Ranks:
    """Return the ranks that start with the job, and those of a node and of a host."""
    nodes = len(experiment.transport.list_starting_nodes(experiment.nodes))
    if experiment.ranks_per_node == "host":
        if ranks_per_host is None:
            raise ConfigError("found ranks_per_node: host without --ranks-per-host; give that, such as 8 for 8 GPUs")
        return _Ranks(nodes * ranks_per_host, ranks_per_host, ranks_per_host)
    count = experiment.ranks_per_node
    if ranks_per_host is not None and ranks_per_host % count:
        raise ConfigError(f"found --ranks-per-host {ranks_per_host} for nodes of {count} ranks; give a multiple")
    return _Ranks(nodes * count, count, ranks_per_host or count)


def _warn_without_checkpoints(experiment: "Experiment") -> None:
    from decentral.config import MethodSection

    method = experiment.algorithm
    checkpoint = experiment.checkpoint
    if isinstance(method, MethodSection) and method.is_asynchronous and not (checkpoint.every or checkpoint.every_s):
        key = "every" if experiment.duration_s is None else "every_s"
        warnings.warn(
            f"{method.name} is asynchronous and writes checkpoints only on a signal, so after a crash it would begin "
            f"anew; set `checkpoint.{key}`",
            Notice,
            stacklevel=2,
        )


def _relative_path(folder: Path, file: Path) -> str:
    """Return the path of a file relative to a folder, in a form that commands do not mistake for an option."""
    if file.is_absolute():
        return str(file)
    path = os.path.relpath(file, folder)
    return f"./{path}" if path.startswith("-") else path


def _run_folder(experiment: "Experiment", out: Path | None, folder: Path | None) -> str:
    if out is None:
        return f"runs/{experiment.name}-{datetime.now(UTC):%Y%m%d-%H%M%S}"
    return str(out) if folder is None else _relative_path(folder, out)


def _write_files(rendered: "RenderedJob", folder: Path, force: bool) -> None:
    from decentral.runtime.atomic_write import write_atomically

    existing = [folder / name for name in rendered.files if (folder / name).exists()]
    if existing and not force:
        raise ConfigError(f"{existing[0]} exists; write over it with --force, or elsewhere with -o")
    if not folder.is_dir():
        raise ConfigError(f"{folder} is no folder; make it first")
    for name, text in rendered.files.items():
        write_atomically(folder / name, text.encode())


def _make_secret(path: Path, launcher: str, job: "Job") -> None:
    from decentral.runtime.launch.rendezvous.job_secret import write_secret

    if not path.exists():  # hosts may have copies of it
        write_secret(path, token_hex(32))
    advice = "each host needs it beside the script"
    if launcher == "kubernetes":
        advice = f"first run `kubectl create secret generic {job.label} --from-file=secret={quote(str(path))}`"
    print_stderr(f"{path} has the job's secret, so do not publish it; {advice}")


def _print_job(rendered: "RenderedJob", job: "Job", folder: Path, dry_run: bool, json: bool) -> None:
    submit = rendered.submit if folder == Path() else f"cd {quote(str(folder))} && {rendered.submit}"
    if json:
        print_json({"files": rendered.files, "submit": submit, "hosts": job.hosts, "written": not dry_run})
        return
    out = stdout()
    for name, text in rendered.files.items() if dry_run else ():
        if len(rendered.files) > 1:
            out.print(f"# {name}")
        out.print(text, end="", soft_wrap=True)
    if not dry_run:
        out.print(f"wrote {', '.join(str(folder / name) for name in rendered.files)}; start it with:")
        out.print(f"  {submit}", soft_wrap=True)
