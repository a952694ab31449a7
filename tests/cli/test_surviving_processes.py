"""Real processes of which some are killed: the others train on, measure among themselves, and leave a whole record."""

import json
import os
import signal
from pathlib import Path
from time import sleep
from typing import Any

import pytest

from tests.cli.commands import finished, ranks
from tests.support.forking.process_tree import list_children

pytestmark = [pytest.mark.processes, pytest.mark.timeout(180)]

MORTAL = '''\
"""A method whose nodes greet each other in every round, and of which some end themselves as by kill -9."""

import os
import signal
from dataclasses import dataclass
from typing import ClassVar

import torch

from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import SENDER_DIED

GREETING = ((torch.zeros((), dtype=torch.int64),),)


@dataclass(slots=True)
class MortalState(State):
    gone: list


@dataclass(frozen=True, kw_only=True)
class Mortal(Algorithm):
    survives: ClassVar[bool] = True
    dies: dict

    def init(self, x, peer):
        return MortalState(x=x, local=self.local.bind(x, peer.layout), gone=[])

    async def step(self, state, peer):
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        if not loss.is_meta and self.dies.get(str(peer.node)) == peer.round:  # a dry run kills nobody
            os.kill(os.getpid(), signal.SIGKILL)
        due = {*peer.row().to} - {*state.gone}
        for neighbor in sorted(due):
            await peer.send(neighbor, (torch.tensor(peer.round),), GREETING)
        while due:
            letter = await peer.receive(GREETING)
            due.discard(letter.sender)
            if letter.kind == SENDER_DIED:
                state.gone.append(letter.sender)
        return loss
'''
FILE = """\
nodes: 3
rounds: 8
batch_size: 16
evaluate_every: 2
data: digits
model: linear
algorithm: {name: "mortal:Mortal", dies: {"0": 3}}
topology: ring
transport: {survive: true, timeout_s: 60}
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "mortal.py").write_text(MORTAL)
    (tmp_path / "mortal.yaml").write_text(FILE)
    return tmp_path


def evaluations(folder: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (folder / "run" / "metrics.jsonl").read_text().splitlines()]


def models(folder: Path) -> list[str]:
    return sorted(path.name for path in (folder / "run" / "models").iterdir())


def test_the_node_that_records_is_killed_and_the_others_go_on(folder: Path) -> None:
    code, out, err = finished(folder, "train", "mortal.yaml", "--nproc", "3", "--out", "run")
    assert code == 0, err
    assert "decentral: node 0 was terminated by SIGKILL after " in err
    assert err.rstrip().endswith(" s; the others continued")
    assert out.startswith("recorded in run")
    rows = evaluations(folder)
    assert [row["round"] for row in rows] == [0, 2, 4, 6, 8]
    assert [[accuracy is None for accuracy in row["node_accuracy"]] for row in rows] == (
        [[False] * 3] * 2 + [[True, False, False]] * 3
    )
    assert models(folder) == ["node-1.safetensors", "node-2.safetensors"]
    (method,) = json.loads((folder / "run" / "comparison.json").read_text())["methods"]
    assert method["worst_node_accuracy"] == min(rows[-1]["node_accuracy"][1:])


@pytest.mark.long
def test_a_death_of_the_last_is_the_end(folder: Path) -> None:
    """Node 0 loses both neighbors at once, and waits for them until its timeout."""
    dies = ("-s", 'algorithm.dies={"0": 5, "1": 3, "2": 3}')
    code, _, err = finished(folder, "train", "mortal.yaml", *dies, "-s", "transport.timeout_s=10", "--out", "run")
    assert (code, err.count("no node is left")) == (4, 1), err


@pytest.mark.long
@pytest.mark.parametrize("victim", [0, 1])
def test_ranks_without_a_launcher_go_on_and_measure(folder: Path, victim: int) -> None:
    dies = ("-s", f'algorithm.dies={{"{victim}": 3}}')
    with ranks(folder, 3, "train", "mortal.yaml", *dies, "--out", "run") as processes:
        told = [process.communicate(timeout=120)[1] for process in processes]
    # The supervisor of node 0 keeps the store, and ends as the job does.
    assert [process.returncode for process in processes] == [0, 4 if victim == 1 else 0, 0], told
    assert not any("Traceback" in text for text in told), told
    assert models(folder) == [f"node-{node}.safetensors" for node in range(3) if node != victim]
    assert [row["round"] for row in evaluations(folder)] == [0, 2, 4, 6, 8]
    assert (folder / "run" / "comparison.json").exists()


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["dsgd", "ad-psgd"])
def test_the_others_train_and_measure_to_the_end_without_the_first_store(folder: Path, algorithm: str) -> None:
    settings = [f"algorithm={algorithm}", "rounds=200", "evaluate_every=100", "least_gradient_s=0.03"]
    options = [word for setting in settings for word in ("-s", setting)]
    with ranks(folder, 3, "train", "mortal.yaml", *options, "--out", "run") as (keeper, *others):
        while not (folder / "run" / "metrics.jsonl").exists():
            sleep(0.1)
        sleep(1)
        for pid in (keeper.pid, *list_children(keeper.pid)):
            os.kill(pid, signal.SIGKILL)
        told = [process.communicate(timeout=120)[1] for process in others]
    assert [process.returncode for process in others] == [0, 0], told
    assert [accuracy is None for accuracy in evaluations(folder)[-1]["node_accuracy"]] == [True, False, False], told
    assert models(folder) == ["node-1.safetensors", "node-2.safetensors"]
