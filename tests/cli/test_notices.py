"""How an input was read is told on stderr: in plain words, and once."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
from torch import Tensor

from decentral import Algorithm, Peer, State
from tests.cli.conftest import Command

RING = "0 1\n1 2\n2 3\n3 0\n"
TOLD = "ring.txt: 4 edges, undirected; use {} if only the first node of an edge sends to the second"


@dataclass(frozen=True, kw_only=True)
class Clipped(Algorithm):
    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient / max(1.0, gradient.norm().item()))
        await peer.mix_(state.x)
        return loss


@pytest.mark.parametrize("verb", ["check", "explain", "simulate"])
def test_a_notice_is_printed_once_for_all_seeds(decentral: Command, small: Path, tmp_path: Path, verb: str) -> None:
    (tmp_path / "ring.txt").write_text(RING)
    found = decentral(verb, str(small), "-s", "topology=ring.txt", "-s", "rounds=4", "-s", "seeds=[0, 1]")
    assert found.code == 0, found.err
    assert [line for line in found.err.splitlines() if "ring.txt" in line] == [
        f"decentral: {TOLD.format('`directed: true`')}"
    ]


@pytest.mark.parametrize("verb", ["show", "explain"])
def test_the_direction_of_a_list_is_an_option(decentral: Command, tmp_path: Path, verb: str) -> None:
    (tmp_path / "ring.txt").write_text(RING)
    assert decentral("topology", verb, "ring.txt", "--nodes", "4").line == TOLD.format("-s directed=true")
    options = "-s", "directed=true", "-s", "weights=column-stochastic", "--json"
    found = decentral("topology", verb, "ring.txt", "--nodes", "4", *options)
    assert found.json["mixing"] == "doubly-stochastic"
    assert found.line == "ring.txt: 4 edges, directed: the first node of an edge sends to the second"


def test_a_matrix_of_the_users_own(decentral: Command, tmp_path: Path) -> None:
    """The second eigenvalue is 0.654 with its own weights, and 0.539 with those of metropolis."""
    w = np.array([[2, 1, 0, 0, 1], [1, 2, 1, 0, 0], [0, 1, 1, 2, 0], [0, 0, 2, 1, 1], [1, 0, 0, 1, 2]]) / 4
    np.save(tmp_path / "W.npy", w)
    command = "topology", "explain", "W.npy", "--nodes", "5", "--json"
    assert decentral(*command).line.startswith("W.npy: the edges' weights are not used; use -s weights=given to apply")
    found = decentral(*command, "-s", "weights=given")
    assert found.err == ""
    assert found.json["l2"] == pytest.approx(np.sort(np.linalg.eigvalsh(w))[-2]) == pytest.approx(0.6545, abs=1e-4)


def test_a_weighted_walk_goes_by_the_weights(decentral: Command, tmp_path: Path) -> None:
    options = "--nodes", "4", "--kernel", "weighted", "--steps", "50", "--tokens", "2"
    assert "changes from turn to turn" in decentral("topology", "walk", "one_peer_exponential", *options).line
    assert "changes from turn to turn" in decentral("topology", "population", "one_peer_exponential", *options).line
    (tmp_path / "pairs.txt").write_text("0 1 0.1\n1 2 0.8\n2 3 0.1\n")
    graph = "-s", "weights=given", "-s", "directed=false", "--json"
    weighted = decentral("topology", "population", "pairs.txt", *options, "--loss", "0.1", *graph)
    assert weighted.code == 0, weighted.err


def test_explain_says_that_it_cannot_dry_run_a_method_that_trains(decentral: Command, small: Path) -> None:
    options = "-s", "algorithm=tests.cli.test_notices:Clipped", "-s", "rounds=2"
    explained = decentral("explain", str(small), *options)
    assert explained.code == 2
    assert "Clipped cannot be dry-run on tensors without data: " in explained.err.splitlines()[-1], explained.err
    assert decentral("simulate", str(small), *options).code == 0
