"""`decentral launch`: what it writes where, and that real ranks start from it."""

import os
import signal
import stat
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.cli.conftest import Command
from tests.runtime.launch.scripts import rendering

HERE = Path(sys.executable).parent
SRUN = """#!/usr/bin/env python3
# Stands in for srun: starts the tasks of one step on this host with the variables that srun would set.
import itertools, os, subprocess, sys
command = list(itertools.dropwhile(lambda word: word.startswith("--"), sys.argv[1:]))
tasks = int(os.environ["SRUN_TASKS"])
step = {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": str(tasks), "SLURM_STEP_NODELIST": "localhost"}
step |= {"SLURM_STEP_TASKS_PER_NODE": str(tasks), "SLURM_NODEID": "0"}
ranks = [
    subprocess.Popen(command, env=os.environ | step | {"SLURM_PROCID": str(rank), "SLURM_LOCALID": str(rank)})
    for rank in range(tasks)
]
sys.exit(max(rank.wait() for rank in ranks))
"""
SCONTROL = "#!/bin/sh\necho localhost\n"
NOTES_A_SIGNAL = """
import os, pathlib, signal, sys, time
def note(number, frame):
    pathlib.Path(f"noted-{os.environ['RANK']}").write_text(signal.Signals(number).name)
    sys.exit(0)
signal.signal(signal.SIGTERM, note)
pathlib.Path(f"ready-{os.environ['RANK']}").touch()
time.sleep(60)
"""


def test_slurm_gets_account_qos_memory_and_cores(decentral: Command, small: Path) -> None:
    options = ("--account", "lab-7", "--qos", "high", "--mem", "64G", "--cpus-per-rank", "8")
    lines = decentral("launch", "small.yaml", "--with", "slurm", *options, "--dry-run").out.splitlines()
    assert {f"#SBATCH --{line}" for line in ("account=lab-7", "qos=high", "mem=64G", "cpus-per-task=8")} <= {*lines}


def test_it_writes_beside_and_never_over(decentral: Command, small: Path) -> None:
    result = decentral("launch", "small.yaml", "--with", "mpirun")
    assert (result.code, result.err) == (0, "")
    assert result.out.splitlines() == [
        "wrote small.mpirun.sh, small.mpirun.hostfile; start it with:",
        "  bash small.mpirun.sh",
    ]
    before = (small.parent / "small.mpirun.sh").read_text()
    (small.parent / "small.mpirun.hostfile").write_text("mine\n")
    again = decentral("launch", "small.yaml", "--with", "mpirun", "-s", "threads=2")
    assert (again.code, again.line) == (
        2,
        "small.mpirun.sh exists; overwrite it with --force, or choose another file with -o",
    )
    (small.parent / "small.mpirun.sh").unlink()
    assert "small.mpirun.hostfile exists" in decentral("launch", "small.yaml", "--with", "mpirun").line
    assert not (small.parent / "small.mpirun.sh").exists()
    assert (small.parent / "small.mpirun.hostfile").read_text() == "mine\n"
    forced = decentral("launch", "small.yaml", "--with", "mpirun", "-s", "threads=2", "--force")
    assert forced.code == 0
    assert "OMP_NUM_THREADS=2" in (small.parent / "small.mpirun.sh").read_text() != before


def test_a_dry_run_writes_nothing(decentral: Command, small: Path) -> None:
    before = set(small.parent.iterdir())
    printed = decentral("launch", "small.yaml", "--with", "slurm", "--dry-run", "--nodes", "8", "--ranks-per-host", "4")
    assert printed.out.startswith("#!/usr/bin/env bash\n")
    assert "#SBATCH --nodes=2\n" in printed.out
    assert "-m decentral train small.yaml -s nodes=8" in printed.out
    options = ("--with", "kubernetes", "--image", "me/train:1", "--dry-run", "--json")
    document = decentral("launch", "small.yaml", *options).json
    assert document["submit"] == "kubectl apply -f small.kubernetes.yaml"
    assert (document["hosts"], document["written"]) == (4, False)
    assert "kind: TrainJob" in document["files"]["small.kubernetes.yaml"]
    assert set(small.parent.iterdir()) == before


def test_a_manifest_carries_a_file_of_windows_as_any_other(decentral: Command, small: Path) -> None:
    command = ("launch", "small.yaml", "--with", "kubernetes", "--image", "me/train:1", "--out", "run", "--dry-run")
    expected = decentral(*command).out
    small.write_text(small.read_text(), encoding="utf-16", newline="\r\n")
    assert "kind: TrainJob" in expected
    assert decentral(*command).out == expected


def test_paths_hold_where_the_script_works(decentral: Command, small: Path) -> None:
    (small.parent / "jobs of mine").mkdir()
    result = decentral("launch", "small.yaml", "--with", "slurm-srun", "-o", "jobs of mine/a.sh", "--out", "runs/r")
    assert result.out.splitlines()[-1] == "  cd 'jobs of mine' && sbatch a.sh"
    text = (small.parent / "jobs of mine" / "a.sh").read_text()
    assert f"cd -- '{small.parent}/jobs of mine'\n" in text
    assert "srun --kill-on-bad-exit=1 decentral train ../small.yaml " in text
    assert "run=../runs/r\n" in text


def test_a_shipped_experiment_keeps_its_name(decentral: Command, tmp_path: Path) -> None:
    (tmp_path / "jobs").mkdir()
    assert decentral("launch", "quickstart", "--with", "slurm-srun", "-o", "jobs/a.sh").code == 0
    assert "srun --kill-on-bad-exit=1 decentral train quickstart " in (tmp_path / "jobs" / "a.sh").read_text()
    carried = decentral("launch", "quickstart", "--with", "kubernetes", "--image", "me/train:1", "--dry-run").out
    assert "Four processes learn handwritten digits" in carried


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (("--with", "slrum"), "--with slrum: no such launcher; did you mean 'slurm'?"),
        (("--with", "pbs"), "known: kubernetes, kubernetes-mpi, mpirun, skypilot, slurm, "),
        (("--with", "torchrun", "--nodes", "5", "--ranks-per-host", "2"), "5 nodes cannot be spread evenly"),
        (("--with", "torchrun", "-s", "nodez=5"), "unknown key; did you mean 'nodes'?"),
        (
            ("--with", "torchrun", "--nodes", "8", "-s", "nodes=5"),
            "found --nodes and -s nodes=5, which both set nodes;",
        ),
        (("--with", "kubernetes"), "--with kubernetes needs --image"),
        (("--with", "torchrun", "-o", "nowhere/a.sh"), "nowhere is not a folder; create it first"),
    ],
)
def test_bad_input(decentral: Command, small: Path, arguments: tuple[str, ...], told: str) -> None:
    result = decentral("launch", "small.yaml", *arguments)
    assert result.code == 2
    assert told in result.line


def run(folder: Path, script: str, **environment: str) -> subprocess.CompletedProcess[str]:
    path = os.pathsep.join([str(folder / "bin"), str(HERE), os.environ["PATH"]])
    where = dict(os.environ) | {"PATH": path} | environment
    return subprocess.run(["bash", script], cwd=folder, env=where, capture_output=True, text=True, timeout=180)


def install(folder: Path, **programs: str) -> None:
    (folder / "bin").mkdir(exist_ok=True)
    for name, text in programs.items():
        (folder / "bin" / name).write_text(text)
        (folder / "bin" / name).chmod(stat.S_IRWXU)


OWN_DECENTRAL = f'#!/bin/sh\nexec {sys.executable} -m decentral "$@"\n'


@pytest.mark.processes
@pytest.mark.long
def test_real_ranks_start_from_what_is_written(decentral: Command, small: Path) -> None:
    """torchrun is the installed one; srun is played by a script, which starts as many real ranks as a step would."""
    install(small.parent, srun=SRUN, scontrol=SCONTROL, decentral=OWN_DECENTRAL)
    batch = {"SLURM_JOB_ID": "4711", "SLURM_JOB_NODELIST": "localhost", "SLURM_PROCID": "0", "SLURM_NTASKS": "2"}
    models = {}
    for launcher, environment in {
        "torchrun": {},
        "slurm-srun": batch | {"SRUN_TASKS": "2"},
        "slurm-torchrun": batch | {"SRUN_TASKS": "1"},
    }.items():
        options = ("--nodes", "2", "--ranks-per-host", "2", "-s", "model.hidden=[8]", "--out", f"runs/{launcher} 1")
        assert decentral("launch", "small.yaml", "--with", launcher, *options).code == 0
        done = run(small.parent, f"small.{launcher}.sh", **environment)
        assert done.returncode == 0, done.stderr
        folder = small.parent / "runs" / f"{launcher} 1" / "models"
        models[launcher] = [(folder / f"node-{node}.safetensors").read_bytes() for node in range(2)]
    assert models["torchrun"] == models["slurm-srun"] == models["slurm-torchrun"]


@pytest.mark.processes
@pytest.mark.long
def test_the_warning_before_the_time_limit_reaches_every_rank(decentral: Command, small: Path) -> None:
    """Slurm signals torchrun, whose ranks are in sessions of their own."""
    (small.parent / "decentral").mkdir()
    (small.parent / "decentral" / "__init__.py").touch()
    (small.parent / "decentral" / "__main__.py").write_text(NOTES_A_SIGNAL)
    assert decentral("launch", "small.yaml", "--with", "torchrun", "--nodes", "2", "--ranks-per-host", "2").code == 0
    environment = dict(os.environ) | {"PATH": f"{HERE}{os.pathsep}{os.environ['PATH']}"}
    process = subprocess.Popen(
        ["bash", "small.torchrun.sh"],
        cwd=small.parent,
        env=environment | {"PYTHONPATH": str(small.parent)},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        deadline = time.monotonic() + 60
        while len(list(small.parent.glob("ready-*"))) < 2:
            assert process.poll() is None
            assert time.monotonic() < deadline
            time.sleep(0.05)
        process.send_signal(signal.SIGTERM)
        process.wait(timeout=40)
    finally:
        process.kill()
        process.wait()
    assert {path.name: path.read_text() for path in small.parent.glob("noted-*")} == {
        "noted-0": "SIGTERM", "noted-1": "SIGTERM",
    }  # fmt: skip


def test_mpi_where_no_mpi_is_started_is_refused_before_the_job_waits_for_its_hosts(
    decentral: Command, small: Path
) -> None:
    refused = decentral("launch", "small.yaml", "--with", "torchrun", "-s", "transport=mpi", "--dry-run")
    assert refused.code == 2
    assert (
        "transport.name: --with torchrun starts no MPI; use --with kubernetes-mpi, mpirun, slurm-srun" in refused.line
    )
    assert decentral("launch", "small.yaml", "--with", "mpirun", "-s", "transport=mpi", "--dry-run").code == 0


def test_hosts_that_start_apart_read_one_secret_from_a_private_file(decentral: Command, small: Path) -> None:
    result = decentral("launch", str(small), "--with", "torchrun", "-s", "transport={survive: true, vacant: [3]}")
    file, script = small.with_name("small.torchrun.secret"), small.with_name("small.torchrun.sh")
    secret, programs = file.read_text(), rendering.stubs(small.with_name("bin"))
    assert (result.code, len(secret), file.stat().st_mode & 0o777) == (0, 64, 0o600)
    assert secret not in result.out + result.err + script.read_text()
    (programs / "torchrun").write_text('#!/bin/sh\necho "$DECENTRAL_SECRET $1 $2"\n')
    assert rendering.run(script, programs, "first", "0", DECENTRAL_SECRET="").stdout == f"{secret} --nnodes 3\n"
    file.unlink()
    stopped = rendering.run(script, programs, "first", "0", DECENTRAL_SECRET="")
    assert (stopped.returncode, stopped.stdout) == (2, "")
    assert stopped.stderr.startswith("small.torchrun.secret is missing or empty")
