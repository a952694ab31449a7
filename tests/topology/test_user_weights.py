"""A graph that brings weights: the user is told if they are not used, or make another matrix than was written."""

import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral.config.loading import validate_sections
from decentral.errors import Notice
from decentral.topology import gallery
from decentral.topology.builder import build_topology
from decentral.topology.mixing import metropolis_matrix
from decentral.topology.raw_topology import RawTopology
from decentral.topology.topology import Topology

W = np.array([[0.8, 0.2, 0.0], [0.2, 0.7, 0.1], [0.0, 0.1, 0.9]])
UNUSED = "the edges' weights are not used"


@pytest.fixture(autouse=True)
def _every_warning() -> Iterator[None]:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        yield


def load(folder: Path, name: str, **options: Any) -> Topology:
    return gallery.load(validate_sections(topology={"name": name, **options}).topology, 3, folder)


def of(graph: Any, mixes: bool = True, **options: Any) -> Topology:
    section = validate_sections(topology={"name": "graph", **options}).topology
    return build_topology(RawTopology([graph], "the given graph"), section, len(graph), mixes=mixes)


OWN = """
import networkx as nx


def build(nodes):
    return nx.Graph([(0, 1, {"weight": 0.2}), (1, 2, {"weight": 0.1})])
"""
SCHEDULE = """

def schedule(turn, nodes):
    return [(0, 1, 0.2)] if turn % 2 else [(1, 2, 0.1)]
"""


@pytest.mark.parametrize("name", ["w.npy", "w.txt", "w.csv", "w.py", "turns.py"])
def test_weights_that_are_left_aside_are_told_of(tmp_path: Path, name: str) -> None:
    """Metropolis weights must not replace a doubly stochastic matrix without a word."""
    np.save(tmp_path / "w.npy", W)
    (tmp_path / "w.txt").write_text("0 1 0.2\n1 2 0.1\n")
    (tmp_path / "w.csv").write_text("0,1,0.2\n1,2,0.1\n")
    (tmp_path / "w.py").write_text(OWN)
    (tmp_path / "turns.py").write_text(OWN + SCHEDULE)
    options = {"directed": False} if name in ("w.txt", "w.csv") else {}
    with pytest.warns(Notice, match=f"^{name}: {UNUSED}; use `weights: given` to apply them") as caught:
        load(tmp_path, name, **options)
    assert len(caught) == 1
    load(tmp_path, name, weights="metropolis", **options)
    assert load(tmp_path, name, weights="given", **options).row(0, turn=1).weights == pytest.approx({0: 0.8, 1: 0.2})


def test_a_file_that_says_its_weights_has_chosen(tmp_path: Path) -> None:
    (tmp_path / "w.py").write_text(OWN + '\nWEIGHTS = "metropolis"\n')
    load(tmp_path, "w.py")


def test_weights_that_say_nothing_are_left_aside_in_silence() -> None:
    ring = nx.cycle_graph(5)
    nx.set_edge_attributes(ring, 1.0, "weight")
    of(ring)
    of(nx.from_numpy_array(metropolis_matrix(nx.path_graph(5)).to_dense().round(5)))
    of(nx.from_numpy_array(W), mixes=False)


def test_the_diagonal_counts() -> None:
    even = np.full((3, 3), 0.25) + np.eye(3) / 4
    with pytest.warns(Notice, match=UNUSED):
        of(nx.from_numpy_array(even))


def test_weights_that_are_no_mixing_matrix() -> None:
    with pytest.warns(Notice, match=f"{UNUSED}; `weights: given` applies them if those of each node sum to 1"):
        of(nx.Graph([(0, 1, {"weight": 12}), (1, 2, {"weight": 31})]))
    with pytest.warns(Notice, match=f"{UNUSED}; `schedule: matcha` sets its own mixing weights"):
        of(nx.from_numpy_array(W), schedule="matcha")


def test_an_edge_of_no_weight_is_an_edge_all_the_same() -> None:
    noisy = W.copy()
    noisy[0, 2] = noisy[2, 0] = 1e-17
    with pytest.warns(UserWarning, match="1 of 3 edges, such as 0-2, have a weight of 1e-17 but still count as edges"):
        assert of(nx.from_numpy_array(noisy), weights="metropolis").neighbors(0) == (1, 2)


def test_given_weights_that_make_another_matrix_than_the_files(tmp_path: Path) -> None:
    np.save(tmp_path / "a.npy", W - np.diag(np.diag(W)))
    with pytest.warns(Notice, match="no self-weight for 3 of 3 nodes, such as node 0, which gets .*: 0.8"):
        load(tmp_path, "a.npy", weights="given")
    some = nx.from_numpy_array(W)
    some.remove_edge(1, 1)
    with pytest.warns(Notice, match="no self-weight for 1 of 3 nodes, such as node 1, which gets .*: 0.7"):
        of(some, weights="given")


def test_a_directed_matrix_is_taken_as_who_sends_to_whom() -> None:
    turning = np.array([[0.5, 0.3, 0.2], [0.2, 0.5, 0.3], [0.3, 0.2, 0.5]])
    with pytest.warns(Notice, match="a matrix whose row i has the weights that node i applies must be transposed"):
        found = of(nx.from_numpy_array(turning, create_using=nx.DiGraph), weights="given").schedule.matrix(0).to_dense()
    np.testing.assert_allclose(found, turning.T)
    of(nx.from_numpy_array(W, create_using=nx.DiGraph), weights="given")


def test_positions_that_no_picture_can_use() -> None:
    graph = nx.path_graph(3)
    nx.set_node_attributes(graph, {0: (0, 1), 1: (1, 1)}, "pos")
    with pytest.warns(Notice, match="the nodes' `pos` are not used"):
        of(graph)
    graph.nodes[2]["pos"] = (2, 1)
    of(graph)


def test_a_matrix_in_float32_can_be_used_as_it_is(tmp_path: Path) -> None:
    """Its rows sum to 1 only within 1e-8, which `weights: given` must accept."""
    np.save(tmp_path / "w.npy", W.astype(np.float32))
    with pytest.warns(Notice, match="use `weights: given` to apply them"):
        load(tmp_path, "w.npy")
    found = load(tmp_path, "w.npy", weights="given").schedule
    assert found.kind == "symmetric"
    np.testing.assert_allclose(found.matrix(0).to_dense(), W, rtol=0, atol=1e-7)
