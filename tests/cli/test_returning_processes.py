"""Real processes that come to a running job: by `decentral join`, and under each launcher."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from decentral.runtime.launch.checks.doctor import AS_TWO_RANKS
from tests.support.forking.process_tree import find_parent, find_process, list_alive

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]

PACED = '''\
"""D-SGD that leaves the process id of each node that trains, and gets ever slower until a file appears."""

import os
import time
from dataclasses import dataclass
from pathlib import Path

from decentral.algorithms.gossip.dsgd import DSGD

HERE = Path(__file__).parent


@dataclass(frozen=True, kw_only=True)
class Paced(DSGD):
    async def step(self, state, peer):
        loss = await super().step(state, peer)
        if peer.round > 5 and not state.x.is_meta and not (HERE / "hurry").exists():
            (HERE / f"trains-{peer.node}-{os.getpid()}").touch()
            time.sleep(0.02 * peer.round)
        return loss
'''
FILE = """\
nodes: 3
rounds: 100
evaluate_every: 20
diagnostics: []
data: digits
model: linear
optimizer: {lr: 0.1}
algorithm: "paced:Paced"
topology: ring
transport: {survive: true, timeout_s: 60, patience_s: 20}
"""
DECENTRAL = (sys.executable, "-m", "decentral")
TRAIN = ("-m", "decentral", "train", "paced.yaml", "--out", "run")
TORCHRUN = (sys.executable, "-m", "torch.distributed.run")
Process = subprocess.Popen[bytes]


class Jobs:
    """Commands in one folder, with one log."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.run = folder, folder / "run"
        self.processes: list[Process] = []

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text()

    def start(self, *command: str, **variables: str) -> Process:
        environment = {**os.environ, **AS_TWO_RANKS, "DECENTRAL_SECRET": "", **variables}
        with (self.folder / "log").open("a") as log:
            self.processes.append(subprocess.Popen(command, cwd=self.folder, env=environment, stdout=log, stderr=log))
        return self.processes[-1]

    def wait_until(self, holds: Callable[[], object]) -> None:
        while not holds():
            assert any(process.poll() is None for process in self.processes), self.log
            time.sleep(0.1)

    def list_ranks(self, node: int | str = "*") -> list[int]:
        return list_alive([int(path.name.split("-")[2]) for path in self.folder.glob(f"trains-{node}-*")])

    def find(self, node: int) -> int:
        """The process of a node, once it trains."""
        self.wait_until(lambda: self.list_ranks(node))
        return self.list_ranks(node)[0]

    def kill(self, node: int, ancestor: int = 0) -> None:
        """Kill the process of a node, its supervisor, or that one's launcher."""
        pid = victim = self.find(node)
        for _ in range(ancestor):
            victim = find_parent(victim)
        os.kill(victim, signal.SIGKILL)
        self.wait_until(lambda: not list_alive([pid]))

    def read_evaluations(self) -> list[dict[str, Any]]:
        """Return the rows of the record that are written to their end."""
        return [json.loads(line) for line in (self.run / "metrics.jsonl").read_text().split("\n")[:-1]]

    def finish(self, *processes: Process, absent: int | None = None) -> list[list[float | None]]:
        """Let the job end well, with a whole record; the accuracies of the nodes in each evaluation."""
        (self.folder / "hurry").touch()
        assert [process.wait() for process in processes] == [0] * len(processes), self.log
        rows = self.read_evaluations()
        assert [row["round"] for row in rows] == [*range(0, 101, 20)], self.log
        last = rows[-1]["node_accuracy"]
        assert [accuracy is None for accuracy in last] == [node == absent for node in range(3)], self.log
        (method,) = json.loads((self.run / "comparison.json").read_text())["methods"]
        assert method["worst_node_accuracy"] == min(filter(None, last)) > 0.85
        assert not self.list_ranks()
        assert not (self.run / "job.json").exists()
        assert "Traceback" not in self.log
        return [row["node_accuracy"] for row in rows]


@pytest.fixture
def jobs(tmp_path: Path) -> Iterator[Jobs]:
    (tmp_path / "paced.py").write_text(PACED)
    (tmp_path / "paced.yaml").write_text(FILE)
    yield (made := Jobs(tmp_path))
    for process in made.processes:
        for pid in list_family(process.pid) if process.poll() is None else ():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.wait()


def list_family(pid: int) -> list[int]:
    """Return a process and all its descendants; of a forked one also its proxy, which has its command line."""
    process, children = find_process(pid), []
    with suppress(OSError):  # it may have ended
        children = Path(f"/proc/{process}/task/{process}/children").read_text().split()
    return [*{pid, process}, *(each for child in children for each in list_family(int(child)))]


def list_listening(pids: list[int]) -> set[str]:
    if shutil.which("ss") is None:
        pytest.skip("needs ss")
    lines = subprocess.run(["ss", "-ltnpH"], capture_output=True, text=True, check=True).stdout.splitlines()
    return {line.split()[3].rpartition(":")[0] for line in lines if any(f"pid={pid}," in line for pid in pids)}


def find_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return str(probe.getsockname()[1])


def test_a_killed_rank_comes_back_while_the_others_train(jobs: Jobs) -> None:
    train = jobs.start(sys.executable, *TRAIN, "-s", "transport.restarts=1")
    others = [jobs.find(0), jobs.find(2)]
    jobs.kill(1)
    jobs.find(1)
    assert list_alive(others) == others
    jobs.finish(train)
    assert jobs.log.count("and is started again") == 1


@pytest.mark.long
def test_a_new_node_and_a_failed_one_join_and_nobody_else(jobs: Jobs) -> None:
    train = jobs.start(sys.executable, *TRAIN, "-s", "transport.vacant=[2]")
    jobs.find(1)
    new = jobs.start(*DECENTRAL, "join", "run")
    assert jobs.start(*DECENTRAL, "join", "run", DECENTRAL_SECRET="another one").wait() == 2
    jobs.wait_until(lambda: "refused a process that does not have the job's secret" in jobs.log)
    jobs.find(2)
    jobs.kill(0)
    jobs.wait_until(lambda: "`decentral join run` brings it back" in jobs.log)
    back = jobs.start(*DECENTRAL, "join", "run", "--node", "0")
    jobs.find(0)
    known = len(jobs.read_evaluations())
    file = Path(json.loads((jobs.run / "job.json").read_text())["secret_file"])
    secret, pids = file.read_bytes(), [pid for process in (train, new, back) for pid in list_family(process.pid)]
    assert (len(secret), file.stat().st_mode & 0o777, file.parent.stat().st_mode & 0o777) == (64, 0o600, 0o700)
    assert list_listening(pids) == {"127.0.0.1"}
    seen = [path.read_bytes() for path in (jobs.run / "job.json", *(Path(f"/proc/{pid}/cmdline") for pid in pids))]
    # Until nodes 0 and 2 are linked, the loss of node 1 would part them, and each would record for itself.
    jobs.wait_until(lambda: any(None not in row["node_accuracy"] for row in jobs.read_evaluations()[known:]))
    jobs.kill(1)  # now `train` has no rank of its own
    assert jobs.finish(train, new, back, absent=1)[0][2] is None
    seen += [path.read_bytes() for path in jobs.folder.rglob("*") if path.is_file()]
    assert not any(secret in content for content in seen)
    assert not file.parent.exists()


@pytest.mark.long
def test_a_job_without_survive_listens_on_loopback_alone(jobs: Jobs) -> None:
    train = jobs.start(sys.executable, *TRAIN, "-s", "transport=gloo")
    jobs.find(0)
    assert list_listening(list_family(train.pid)) == {"127.0.0.1"}
    jobs.finish(train)


@pytest.mark.long
def test_under_torchrun_one_rank_of_a_resumed_run_is_started_again(jobs: Jobs) -> None:
    often = ("-s", "checkpoint={every: 4, keep: 1}")
    assert jobs.start(*DECENTRAL, "simulate", *TRAIN[3:], *often, "-s", "rounds=4").wait() == 0, jobs.log
    options = ("--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=3", "--max-restarts=1")
    torchrun = jobs.start(*TORCHRUN, *options, *TRAIN, "--continue", "-s", "checkpoint={every: 20, keep: 1}")
    others = [jobs.find(1), jobs.find(2)]
    jobs.kill(0)
    jobs.find(0)
    assert list_alive(others) == others
    jobs.kill(0)  # once too often
    jobs.finish(torchrun, absent=0)
    assert jobs.log.count("and is started again") == 1
    assert len((jobs.run / "resumed.jsonl").read_text().splitlines()) == 1


@pytest.mark.long
@pytest.mark.unforked
def test_a_whole_torchrun_with_a_fixed_number_comes_back(jobs: Jobs) -> None:
    options = ("--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={find_port()}")
    commands = [(*TORCHRUN, *options, f"--node-rank={n}", f"--nproc-per-node={2 - n}", *TRAIN) for n in range(2)]
    first, _ = (jobs.start(*command) for command in commands)
    others = [jobs.find(0), jobs.find(1)]
    jobs.kill(2, ancestor=2)
    second = jobs.start(*commands[1])
    jobs.find(2)
    assert list_alive(others) == others
    jobs.finish(first, second)


@pytest.mark.parametrize("ulfm", [False, pytest.param(True, marks=pytest.mark.unforked)])
@pytest.mark.long
def test_under_mpirun_a_node_comes_back(jobs: Jobs, ulfm: bool) -> None:
    path = shutil.which("mpirun", path=Path(sys.executable).parent) or pytest.skip("needs Open MPI")
    options = ("-n", "3", "--bind-to", "none", *(("--with-ft", "ulfm") if ulfm else ()))
    processes = [jobs.start(path, *options, sys.executable, *TRAIN, "-s", "transport.restarts=1")]
    others = [jobs.find(0), jobs.find(2)]
    jobs.kill(1, ancestor=int(ulfm))
    if ulfm:
        processes.append(jobs.start(*DECENTRAL, "join", "run"))
    jobs.find(1)
    assert list_alive(others) == others
    jobs.finish(*processes)


@pytest.mark.long
def test_a_rank_by_hand_comes_back_and_ranks_outlive_the_store(jobs: Jobs) -> None:
    where = {"WORLD_SIZE": "3", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": find_port(), "DECENTRAL_SECRET": "common"}
    command = (sys.executable, *TRAIN, "-s", "transport.name=gloo")
    first, second, third = (jobs.start(*command, RANK=str(rank), **where) for rank in range(3))
    jobs.kill(2)
    assert third.wait() == 4
    assert jobs.start(*command, RANK="2", **{**where, "DECENTRAL_SECRET": ""}).wait() == 2
    third = jobs.start(*command, RANK="2", **where)
    jobs.find(2)
    assert list_listening(list_family(first.pid)) == {"127.0.0.1"}
    jobs.kill(0, ancestor=1)
    (jobs.folder / "hurry").touch()
    assert [second.wait(), third.wait()] == [0, 0], jobs.log
    assert sorted(path.stem for path in (jobs.run / "models").iterdir()) == ["node-1", "node-2"]
