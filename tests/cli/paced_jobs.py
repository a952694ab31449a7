"""Jobs with slow steps, whose ranks a test kills and starts again."""

import json
import os
import signal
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
