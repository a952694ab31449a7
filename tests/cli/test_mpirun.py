"""`mpirun -n N decentral train`: the models of every other launcher, and the end of a job that loses a rank."""

import os
import signal
import subprocess
import time
from pathlib import Path

import pytest

from tests.cli.commands import wait_for
from tests.cli.conftest import Command
from tests.support.forking.process_tree import list_alive, wait_until_gone
from tests.support.mpirun import command, environment, mpirun

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]


def models(folder: Path) -> list[bytes]:
    return [path.read_bytes() for path in sorted((folder / "models").iterdir())]


@pytest.mark.long_except("auto", "mpi")
@pytest.mark.parametrize("transport", ["auto", pytest.param("mpi", marks=pytest.mark.unforked), "gloo"])
def test_mpirun_leaves_the_models_of_the_simulator(small: Path, decentral: Command, transport: str) -> None:
    train = ("-m", "decentral", "train", small.name, "-s", "nodes=2", "-s", f"transport.name={transport}")
    ended = mpirun(2, small.parent, *train, "--out", "real")
    assert ended.returncode == 0, ended.stderr
    assert decentral("simulate", small.name, "-s", "nodes=2", "--out", "simulated").code == 0
    assert models(small.parent / "real") == models(small.parent / "simulated")
    assert len(models(small.parent / "real")) == 2


def launched(monkeypatch: pytest.MonkeyPatch, **variables: str) -> None:
    """Makes this process one that a launcher started, by its variables."""
    for name in os.environ.keys() - environment().keys():
        monkeypatch.delenv(name)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


def test_mpi_links_need_mpirun(small: Path, decentral: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    where = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
    launched(monkeypatch, TORCHELASTIC_RUN_ID="1", RANK="0", WORLD_SIZE="2", **where)
    told = decentral("train", small.name, "-s", "nodes=2", "-s", "transport.name=mpi")
    assert told.code == 3
    assert "transport: mpi, but torchrun started this rank; start it with mpirun, or use auto" in told.err


def test_variables_without_mpirun_are_told(small: Path, decentral: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each such process would initialize an MPI of its own, believe to be alone, and leave a file in /dev/shm."""
    before = set(os.listdir("/dev/shm"))
    launched(monkeypatch, OMPI_COMM_WORLD_RANK="0", OMPI_COMM_WORLD_SIZE="4", OMPI_COMM_WORLD_LOCAL_SIZE="4")
    told = decentral("train", small.name)
    assert told.code == 3
    assert "Open MPI's variables name rank 0 of 4, but mpirun did not start this process" in told.err
    assert not {name for name in set(os.listdir("/dev/shm")) - before if name.startswith("sm_segment")}


def ranks_of(folder: Path) -> list[int]:
    """The ranks of a job in this folder, by rank."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            variables = dict(
                pair.split("=", 1) for pair in (process / "environ").read_text().split("\0") if "=" in pair
            )
            if "OMPI_COMM_WORLD_RANK" in variables and os.readlink(process / "cwd") == str(folder):
                found[int(variables["OMPI_COMM_WORLD_RANK"])] = int(process.name)
        except OSError:
            continue
    return [found[rank] for rank in sorted(found)]


@pytest.mark.parametrize("transport", ["auto", "mpi"])
@pytest.mark.long
def test_who_loses_a_rank_of_mpirun_says_so_and_ends(small: Path, transport: str) -> None:
    """By itself mpirun ends the whole job when one rank dies; with ULFM the others live on and say what they lost."""
    settings = ("nodes=3", "rounds=1000000", "evaluate_every=1000000", "transport.timeout_s=3")
    settings += (f"transport.name={transport}",)
    overrides = [word for setting in settings for word in ("-s", setting)]
    train = ("-m", "decentral", "train", small.name, *overrides, "--out", "run")
    job = subprocess.Popen(
        command(3, *train, options=("--with-ft", "ulfm")),
        cwd=small.parent,
        env=environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    ranks: list[int] = []
    try:
        wait_for(small.parent / "run" / "metrics.jsonl", 1, [])
        time.sleep(1)  # into the rounds, where nobody evaluates
        ranks = ranks_of(small.parent)
        assert len(ranks) == 3
        os.kill(ranks[2], signal.SIGKILL)
        out, err = job.communicate(timeout=60)
        assert job.returncode == 4, (out, err)
        assert "lost node 2 in round " in err
        assert "Traceback" not in err
        wait_until_gone(ranks)  # mpirun has gone, and its daemon ends whoever is left
    finally:
        job.kill()
        for rank in list_alive(ranks):
            os.kill(rank, signal.SIGKILL)
        job.communicate()
