"""Real processes that a scheduler takes away: what SIGTERM and SIGUSR1 leave, and that it goes on bit by bit."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from decentral.experiment.checkpoint.store import CheckpointStore
from tests.cli.commands import finished, job, ranks, start, wait_for, write_experiment_with_workers
from tests.cli.conftest import Command
from tests.support import mpirun
from tests.support.forking.process_tree import list_alive, list_children
from tests.support.ports import find_port

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

DROPOUT = (
    "from torch import nn\n\ndef build():\n"
    "    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.Dropout(0.3), nn.BatchNorm1d(16),"
    " nn.Linear(16, 10))\n"
)
LONG = ("-s", "model=dropping:build", "-s", "nodes=2", "-s", "evaluate_every=25")


@pytest.fixture
def dropping(small: Path) -> Path:
    (small.parent / "dropping.py").write_text(DROPOUT)
    return small


def rows(run: Path) -> list[dict[str, object]]:
    """Of metrics.jsonl, but for the seconds of training and of the merge."""
    lines = (run / "metrics.jsonl").read_text().splitlines()
    return [json.loads(line, object_hook=lambda part: part | {"seconds": None}) for line in lines]


def test_a_preempted_job_is_resumed_and_ends_as_if_it_never_was(small: Path, decentral: Command) -> None:
    folder = small.parent
    with job(folder, "train", small.name) as (process, nodes):
        process.send_signal(signal.SIGTERM)
        _, err = process.communicate(timeout=200)
        assert process.returncode == 143, err
        assert list_alive(nodes) == []
    (reached,) = CheckpointStore(folder / "run").list_rounds()
    assert f"the newest checkpoint is from round {reached}: resume with `decentral train" in err
    settings = (small.name, "-s", "nodes=2", "-s", f"rounds={reached + 9}")
    code, _, err = finished(folder, "train", *settings, "--resume", "run")
    assert code == 0, err
    assert json.loads((folder / "run" / "resumed.jsonl").read_text())["from_round"] == reached
    assert decentral("simulate", *settings, "--out", "whole").code == 0
    for node in (0, 1):
        name = f"models/node-{node}.safetensors"
        assert (folder / "run" / name).read_bytes() == (folder / "whole" / name).read_bytes()


@pytest.mark.long
def test_a_job_that_is_preempted_twice_ends_as_if_it_never_was(dropping: Path) -> None:
    folder, run = dropping.parent, dropping.parent / "run"
    origin = ["--out", "run"]
    for rows_before in (2, 4):
        process = start(folder, "train", dropping.name, *LONG, "-s", "rounds=1000000", "--nproc", "2", *origin)
        nodes: list[int] = []
        try:
            wait_for(run / "metrics.jsonl", rows_before, [process])
            nodes = list_children(process.pid)
            known = len(CheckpointStore(run).list_rounds())
            process.send_signal(signal.SIGUSR1)
            end = time.monotonic() + 60
            while len(CheckpointStore(run).list_rounds()) == known and time.monotonic() < end:
                time.sleep(0.05)
            assert len(CheckpointStore(run).list_rounds()) > known
            assert process.poll() is None  # it goes on
            process.send_signal(signal.SIGTERM)
            _, err = process.communicate(timeout=100)
            assert process.returncode == 143, err
            reached = CheckpointStore(run).list_rounds()[-1]
            assert f"the newest checkpoint is from round {reached}: resume with `decentral train" in err
            assert err.count("SIGTERM") == 1, err
            assert "Traceback" not in err
            assert list_alive(nodes) == []
        finally:
            for pid in [process.pid, *nodes]:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            process.communicate()
        origin = ["--resume", "run"]
    rounds = ("-s", f"rounds={reached + 50}")
    code, _, err = finished(folder, "train", dropping.name, *LONG, *rounds, "--resume", "run")
    assert code == 0, err
    code, _, err = finished(folder, "train", dropping.name, *LONG, *rounds, "--out", "whole")
    assert code == 0, err
    for node in (0, 1):
        name = f"models/node-{node}.safetensors"
        assert (run / name).read_bytes() == (folder / "whole" / name).read_bytes()
    assert rows(run) == rows(folder / "whole")


@pytest.mark.long
def test_one_rank_that_a_scheduler_ends_takes_all_to_the_same_checkpoint(dropping: Path, decentral: Command) -> None:
    """Without a launcher: only one is signaled, and it is not node 0, which keeps the store."""
    folder = dropping.parent
    with ranks(folder, 2, "train", dropping.name, *LONG, "-s", "rounds=1000000", "--out", "run") as processes:
        wait_for(folder / "run" / "metrics.jsonl", 2, processes)
        processes[1].send_signal(signal.SIGTERM)
        told = [process.communicate(timeout=100)[1] for process in processes]
        assert [process.returncode for process in processes] == [143, 143], told
    (reached,) = CheckpointStore(folder / "run").list_rounds()
    assert f"round {reached} is checkpointed" in told[0]
    assert "SIGTERM" not in told[1]
    for where in (("--resume", "run"), ("--out", "whole")):
        assert decentral("simulate", dropping.name, *LONG, "-s", f"rounds={reached + 9}", *where).code == 0
    for node in range(2):
        name = f"models/node-{node}.safetensors"
        assert (folder / "run" / name).read_bytes() == (folder / "whole" / name).read_bytes()


@pytest.mark.long
@pytest.mark.unforked
@pytest.mark.parametrize("survives", [False, True])
@pytest.mark.parametrize("launcher", ["torchrun", "mpirun"])
def test_sigterm_to_a_job_script_leaves_a_checkpoint_of_ranks_with_loader_workers(
    launcher: str, survives: bool, decentral: Command, tmp_path: Path
) -> None:
    """torchrun signals the workers too, and mpirun would kill the ranks within their step of 0.5 s."""
    write_experiment_with_workers(tmp_path)
    settings = ["rounds=1000000", "evaluate_every=2", f"transport.survive={survives}"]
    if launcher == "mpirun":  # after slow steps, the last minibatches would be loaded already when the workers die
        settings.append("least_gradient_s=0.5")
    options = ["--with", launcher, "--ranks-per-host", "2", "--out", "run", *(f"-s{line}" for line in settings)]
    assert decentral("launch", "small.yaml", *options).code == 0
    environment = mpirun.environment() | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    command = ["bash", f"small.{launcher}.sh"]
    with subprocess.Popen(
        command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as process:
        try:
            wait_for(tmp_path / "run" / "metrics.jsonl", 2, [process])
        finally:
            os.killpg(process.pid, signal.SIGTERM)
        _, err = process.communicate(timeout=150)
    assert CheckpointStore(tmp_path / "run").list_rounds(), err
    assert process.returncode


def test_a_damaged_file_ends_all_ranks_with_2(dropping: Path, decentral: Command) -> None:
    folder = dropping.parent
    overrides = (*LONG, "-s", "rounds=4", "-s", "checkpoint={every: 2}")
    assert decentral("simulate", dropping.name, *overrides, "--out", "run").code == 0
    (folder / "run" / "checkpoints" / "round-00000004" / "node-1.safetensors").write_bytes(b"torn")
    with ranks(folder, 2, "train", dropping.name, *overrides, "--resume", "run") as processes:
        told = [process.communicate(timeout=100)[1] for process in processes]
        assert [process.returncode for process in processes] == [2, 2], told
    assert all("round-00000004/node-1.safetensors: truncated or changed" in text for text in told)


DYING = """
import os, time
from torch import nn

class Dying(nn.Sequential):
    steps = 0

    def forward(self, x):
        self.steps += self.training
        is_doomed = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and os.environ["RANK"] == "1"
        if is_doomed and self.steps > int(os.environ["LAST"]):
            time.sleep(1)  # node 0 completes a checkpoint while the nodes go on
            os._exit(9)
        return super().forward(x)

def build():
    return Dying(nn.Flatten(), nn.Linear(64, 10))
"""


@pytest.mark.long
def test_torchrun_starts_a_job_again_that_goes_on_or_begins_anew(small: Path) -> None:
    """Rank 1 dies in the first attempt: after the checkpoint of round 10, before it, or never."""
    folder = small.parent
    (folder / "dying.py").write_text(DYING)
    settings = ["model=dying:build", "nodes=2", "rounds=20", "checkpoint.every=10"]
    overrides = [word for setting in settings for word in ("-s", setting)]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "--max-restarts=1"]
    said, models = {}, set()
    for last in (15, 5, 99):
        command = [*torchrun, "-m", "decentral", "train", small.name, *overrides, "--out", f"run-{last}"]
        environment = os.environ | {"LAST": str(last), "OMP_NUM_THREADS": "1"}
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=200)
        assert done.returncode == 0, done.stderr
        said[last] = done.stderr
        models.add((folder / f"run-{last}" / "models" / "node-1.safetensors").read_bytes())
    assert len(models) == 1
    assert "restarted: " not in said[99]
    assert "decentral: restarted: the run resumes from round 10\n" in said[15], said[15]
    assert "run-5.attempt-1" in said[5].partition("the last attempt is in ")[2], said[5]


BUSY = """
import os, signal, time
from pathlib import Path
from torch import nn

class Failing(nn.Sequential):
    steps = 0

    def forward(self, x):
        self.steps += self.training
        mark = Path(f"stopped-{os.environ['HOST_NUMBER']}")
        if self.steps > 15 and not mark.exists():
            mark.touch()
            is_doomed = os.environ["RANK"] == os.environ["DOOMED"]
            signal.signal(signal.SIGTERM, signal.SIG_DFL)  # or torchrun would wait half a minute for the busy rank
            time.sleep(1 if is_doomed else float(os.environ["BUSY_S"]))
            os._exit(9)
        return super().forward(x)

def build():
    return Failing(nn.Flatten(), nn.Linear(64, 10))
"""


@pytest.mark.long
@pytest.mark.unforked
@pytest.mark.parametrize(("rendezvous", "doomed"), [("c10d", 0), ("c10d", 1), ("static", 0), ("static", 1)])
def test_two_torchruns_meet_again_whichever_rank_has_failed(rendezvous: str, doomed: int, small: Path) -> None:
    """Under c10d the host of the busy rank restarts without counting that, so the counts cannot name the attempt."""
    folder = small.parent
    (folder / "failing.py").write_text(BUSY)
    settings = ["model=failing:build", "nodes=2", "rounds=20", "checkpoint.every=10", "transport.connect_timeout_s=60"]
    train = ["-m", "decentral", "train", small.name, *(f"-s{setting}" for setting in settings), "--out", "run"]
    torchrun = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--nnodes=2",
        "--max-restarts=1",
        "--local-addr=127.0.0.1",
    ]
    torchrun += [f"--rdzv-backend={rendezvous}", f"--rdzv-endpoint=127.0.0.1:{find_port()}", "--rdzv-id=job"]
    variables = {"DOOMED": str(doomed), "BUSY_S": "200" if rendezvous == "c10d" else "3", "OMP_NUM_THREADS": "1"}
    hosts = [
        subprocess.Popen(
            [*torchrun, *([f"--node-rank={number}"] if rendezvous == "static" else []), *train],
            cwd=folder,
            env=os.environ | variables | {"HOST_NUMBER": str(number)},
            stderr=subprocess.PIPE,
            text=True,
        )
        for number in range(2)
    ]
    try:
        told = [host.communicate(timeout=250)[1] for host in hosts]
    finally:
        for host in hosts:
            host.terminate()
            host.wait()
    assert [host.returncode for host in hosts] == [0, 0], told
    assert "restarted: the run resumes from round 10" in "".join(told)
    if rendezvous == "c10d":  # a rendezvous that fails would be hidden by the busy host's unused restart
        assert "".join(told).count("failed (exitcode:") == 1, told
