"""A job on hosts that is slow until a test has done its harm, and what the test reads of it."""

import json
from collections.abc import Callable, Iterable
from time import monotonic, sleep
from typing import Any

import numpy as np

from decentral.experiment.results.round_log import FOLDER_VARIABLE, read_round_log
from tests.hosts.hosts import DECENTRAL, PORT, Command, Hosts

CreateHosts = Callable[..., Hosts]
PATIENCE_S = 240
ROUNDS = 200
"""They take 40 s if the job does not hurry, which is the time that a test has for its harm."""
TRAIN = (*DECENTRAL, "train", "job.yaml", "--out", "run")
VARIABLES = {FOLDER_VARIABLE: "."}
PACED = '''\
"""Methods that are slow until a file appears."""

import time
from dataclasses import dataclass
from pathlib import Path

from decentral import algorithms


def pace(method):
    @dataclass(frozen=True, kw_only=True)
    class Paced(method):
        async def step(self, state, peer):
            if not state.x.is_meta:
                time.sleep(0.005 if Path("hurry").exists() else 0.06 if Path("fast").exists() else 0.2)
            return await super().step(state, peer)

    return Paced


DSGD, Streaming, Walk = map(pace, (algorithms.DSGD, algorithms.Streaming, algorithms.RandomWalkSGD))
'''


def write_job(hosts: Hosts, edges: Iterable[tuple[int, int]], rounds: int = ROUNDS, **settings: Any) -> None:
    hosts.write("paced.py", PACED)
    hosts.write("graph.py", f"import networkx\n\ndef build(nodes):\n    return networkx.Graph({[*edges]})\n")
    job = {"nodes": hosts.count, "rounds": rounds, "evaluate_every": 50, "diagnostics": [], "topology": "graph.py"}
    job |= {"data": "digits", "model": "linear", "optimizer": {"lr": 0.1}, "algorithm": "paced:DSGD"}
    hosts.write("job.yaml", json.dumps(job | {"transport": {"survive": True}} | settings))


def ring(count: int) -> list[tuple[int, int]]:
    return [(node, (node + 1) % count) for node in range(count)]


def start_again(hosts: Hosts, words: Iterable[str], host: int, through: int) -> Command:
    """The command of the start, with the address of a living host."""
    job = {"MASTER_ADDR": hosts.get_address(through), "MASTER_PORT": str(PORT), "WORLD_SIZE": str(hosts.count)}
    return hosts.start(host, [*words], VARIABLES | job | {"RANK": str(host), "LOCAL_RANK": "0"})


def wait_until(holds: Callable[[], object]) -> None:
    deadline = monotonic() + PATIENCE_S
    while not holds():
        assert monotonic() < deadline
        sleep(0.1)


def train_on(hosts: Hosts, nodes: Iterable[int], rounds: int) -> None:
    """Wait until some nodes have made further rounds."""

    def count(node: int) -> int:
        return len(read_round_log(hosts.get_disk(node), node)[0])

    targets = {node: count(node) + rounds for node in nodes}
    wait_until(lambda: all(count(node) >= target for node, target in targets.items()))


def find_pause(hosts: Hosts, nodes: Iterable[int]) -> float:
    return max(np.diff(read_round_log(hosts.get_disk(node), node)[1]).max() for node in nodes)


def finish(hosts: Hosts, commands: Iterable[Command]) -> None:
    hosts.write("hurry", "")
    for command in commands:
        assert command.wait(PATIENCE_S) == 0, command.output
        assert "Traceback" not in command.output


def read_rows(hosts: Hosts, host: int, run: str = "run") -> list[dict[str, Any]]:
    return [json.loads(line) for line in (hosts.get_disk(host) / run / "metrics.jsonl").read_text().splitlines()]
