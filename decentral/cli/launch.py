"""`decentral launch FILE --with LAUNCHER`: write the script or manifest that runs an experiment on a cluster."""

import re
import warnings
from pathlib import Path
from typing import Annotated

import typer

from decentral.cli.options import AsJson, File, Force, Overrides, Simulated, Tune, Vary, add_override, add_swept_keys
from decentral.config.text_encoding import decode
from decentral.errors import ConfigError, Notice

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
        help="Number of nodes (model replicas, not hosts: see --ranks-per-host); default: from FILE.",
    ),
]
PerHost = Annotated[
    int | None,
    typer.Option("--ranks-per-host", min=1, metavar="R", help="Ranks per host; default: the ranks of one node."),
]
PerNode = Annotated[
    str | None,
    typer.Option(
        "--ranks-per-node", metavar="R", help="Ranks per node, or `host` for all ranks of a host; default: from FILE."
    ),
]
Hosts = Annotated[str, typer.Option("--hosts", metavar="A,B,...", help="Names of the hosts (torchrun, mpirun).")]
Image = Annotated[
    str, typer.Option("--image", metavar="IMAGE", help="Container image (kubernetes, kubernetes-mpi, skypilot).")
]
Partition = Annotated[str, typer.Option("--partition", metavar="NAME", help="Slurm partition.")]
Account = Annotated[str, typer.Option("--account", metavar="NAME", help="Slurm account that the job is charged to.")]
Qos = Annotated[str, typer.Option("--qos", metavar="NAME", help="Slurm quality of service.")]
Mem = Annotated[str, typer.Option("--mem", metavar="SIZE", help="Memory per host (slurm), such as 64G.")]
CpusPerRank = Annotated[
    int | None,
    typer.Option(
        "--cpus-per-rank",
        min=1,
        metavar="C",
        help="CPU cores to request per rank; default: its threads plus data workers, and at least 4 with a GPU.",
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

    It starts nothing. With `device: cuda` or `auto`, the job requests one GPU per rank. After an interruption, run the
    same script again to resume. A sweep becomes a Slurm job array with one task per cell.
    """
    from decentral.cli.launch_files import choose_run_folder, make_relative, make_secret, print_job, write_files
    from decentral.config.loading import find_experiment, load_experiment
    from decentral.experiment.launching.cluster_tasks import (
        RankCounts,
        choose_command,
        count_ranks,
        list_experiments,
        warn_of_dropped_runs,
    )
    from decentral.experiment.sweep.cells import list_swept_keys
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
    command = choose_command(command, experiment, options)
    if command == "sweep" and nodes is not None and "nodes" in list_swept_keys(experiment):
        raise ConfigError(
            f"found --nodes {nodes} for a sweep over nodes; give the node counts with --vary nodes=A,B,..."
        )
    cells = list_experiments(loaded, command, tune)
    if simulated and ranks_per_host is not None:
        raise ConfigError("--ranks-per-host with --simulated, which runs in one process; omit one of them")
    with loaded.document.locate_errors():
        counts = [count_ranks(cell, ranks_per_host) if not simulated else RankCounts(1, 1, 1) for cell in cells]
    total, node_ranks, ranks_per_host = max(counts)
    threads = max(cell.threads for cell in cells)
    suffix = next(iter(LAUNCHERS[launcher].files.values()))
    target = output or Path(f"{experiment.name}.{suffix}")
    carried = launcher in CARRIES_FILE
    named = str(file) if source != file else make_relative(target.parent, file)  # a shipped one keeps its name
    own = collect_own_files(experiment) if carried else OwnFiles()
    if own.absent:
        warnings.warn(
            f"the manifest cannot include {', '.join(own.absent)}; put them into the image, in {workdir}",
            Notice,
            stacklevel=2,
        )
    job = Job(
        name=experiment.name,
        file=f"{experiment.name}.yaml" if carried else named,
        text=re.sub(r"\r\n?", "\n", decode(source.read_bytes(), "replace")),
        overrides=tuple(overrides),
        nodes=total,
        ranks_per_node=node_ranks,
        ranks_per_host=ranks_per_host,
        threads=threads,
        folder=choose_run_folder(experiment, out, None if carried else target.parent),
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
    warn_of_dropped_runs(experiment, command)
    if not dry_run:
        write_files(rendered, target.parent, force)
        if rendered.secret_file:
            make_secret(target.parent / rendered.secret_file, launcher, job)
    print_job(rendered, job, target.parent, dry_run, json)
