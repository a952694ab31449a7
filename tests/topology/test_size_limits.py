"""A graph that is too large is refused before it is built. Four lines of Matrix Market can take 3 GB."""

import json
from pathlib import Path
from typing import Any, NoReturn

import networkx as nx
import numpy as np
import pytest
import scipy.io
import scipy.sparse

from decentral.config.loading import validate_sections
from decentral.topology import gallery
from decentral.topology.files.graph_files import read_file
from tests.data.files import fault
from tests.support.combinations import for_each_row

MATRIX_MARKET = "%%MatrixMarket matrix coordinate pattern general\n{0} {0} {1}\n1 2\n"


def forbid_building(monkeypatch: pytest.MonkeyPatch) -> None:
    def build(*_: Any, **__: Any) -> NoReturn:
        pytest.fail("a graph was built")

    for method in ("add_node", "add_nodes_from", "add_edge", "add_edges_from"):
        monkeypatch.setattr(nx.Graph, method, build)


def load(folder: Path, nodes: int, **topology: Any) -> None:
    gallery.load(validate_sections(topology=topology).topology, nodes, folder)


def test_a_file_with_far_more_nodes_than_the_experiment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = nx.path_graph(1001)
    for suffix in ("edgelist", "adjlist", "gml", "graphml", "gexf"):
        getattr(nx, f"write_{suffix}")(path, tmp_path / f"a.{suffix}")
    (tmp_path / "a.json").write_text(json.dumps(nx.node_link_data(path)))
    (tmp_path / "a.net").write_text("*Vertices 1001\n*Edges\n1 2\n")
    (tmp_path / "a.dot").write_text("graph {" + " -- ".join(map(str, path)) + "}")
    (tmp_path / "a.mtx").write_text(MATRIX_MARKET.format(1001, 1))
    empty = scipy.sparse.coo_matrix((1001, 1001))
    scipy.sparse.save_npz(tmp_path / "a.npz", empty)
    scipy.io.savemat(tmp_path / "a.mat", {"A": empty})
    np.save(tmp_path / "a.npy", np.zeros((1001, 1001), bool))
    forbid_building(monkeypatch)
    for file in tmp_path.iterdir():
        told = fault(lambda: load(tmp_path, 4, name=file.name))  # noqa: B023  called at once
        assert f"{file.name}: it has 1,001 nodes for nodes=4; give a graph of 4 nodes" in told


def test_a_long_list_is_refused_by_its_first_lines(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("".join(f"{node} {node + 1}\n" for node in range(80_000)))
    assert "in its first lines alone, it has" in fault(lambda: load(tmp_path, 4, name="a.txt"))


@for_each_row(
    ("name", "text", "told"),
    [
        ("a.mtx", MATRIX_MARKET.format(10**9, 1), "1,000,000,000 nodes; at most 1,000,000"),
        ("a.mtx", MATRIX_MARKET.format(10**5, 10**9), "edges; at most 5,000,000"),
        ("a.mtx", "%%MatrixMarket matrix array real general\n100000 100000\n1\n", "declares 10,000,000,000 entries"),
        ("a.net", "*Vertices 999999999\n", "999,999,999 nodes; at most 1,000,000"),
    ],
)
def test_sizes_that_a_file_declares(tmp_path: Path, name: str, text: str, told: str) -> None:
    (tmp_path / name).write_text(text)
    assert told in fault(read_file, tmp_path / name)


def test_dense_graphs_of_the_gallery(monkeypatch: pytest.MonkeyPatch) -> None:
    forbid_building(monkeypatch)
    options: dict[str, dict[str, Any]] = {
        **{
            name: {} for name in ("complete", "epidemic", "equi_dyn", "two_cliques", "caveman", "racks", "hierarchical")
        },
        "erdos_renyi": {"p": 0.5},
        "random_regular": {"degree": 400},
        "small_world": {"neighbors": 400},
        "k_peer_exponential": {"k": 400},
        "equi_static": {"offsets": 400},
        "geographic": {"radius": 2.0},
    }
    for name, given in options.items():
        told = fault(lambda: load(Path(), 50_000, name=name, **given))  # noqa: B023  called at once
        assert "edges; at most 5,000,000 are allowed: take a smaller or sparser graph" in told, name
