"""Whatever NetworkX makes is a graph: in `wrap`, in experiments and as the result of a file's `build`."""

import warnings
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import ConfigError, Notice
from decentral.experiment.preparation.prepared_run import prepare, prepare_main_method
from decentral.experiment.results.summary import topology_key
from decentral.experiment.sweep.cells import list_cells
from decentral.integrations.loop.arguments.settings import resolve_topology
from decentral.integrations.loop.session import Session
from decentral.topology.topology import Topology
from tests.integrations.loop.every_method import in_sessions
from tests.support.combinations import for_each_row

pytestmark = pytest.mark.filterwarnings("ignore::decentral.errors.Notice")

EXPERIMENT = {"nodes": 4, "rounds": 2, "data": "digits", "model": "linear", "algorithm": "dsgd", "topology": "ring"}
TURNS = [nx.Graph([("a", "b"), ("c", "d")]), nx.Graph([("d", "a"), ("c", "b")])]
EDGES = "source,target,weight\nOslo,Bern,1.5\nBern,Rome,2.25\nRome,Riga,1.0\nRiga,Oslo,0.5\nOslo,Rome,3.5\n"


def load_in_experiment(topology: Any, nodes: int, seed: int = 0) -> Topology:
    experiment = decentral.load(EXPERIMENT, nodes=nodes, topology=topology).experiment
    loaded = prepare(experiment, resolve_methods(experiment)[0], seed).topology
    assert loaded is not None
    return loaded


def list_links(topology: Topology, turn: int = 0) -> set[tuple[int, int]]:
    return {(int(i), int(j)) for i, j in np.argwhere(topology.schedule.matrix(turn).to_dense()) if i < j}


@for_each_row(
    "graph",
    [
        nx.grid_2d_graph(2, 3),
        nx.hypercube_graph(3),
        nx.davis_southern_women_graph(),
        nx.path_graph([0, "one", (2,), 3.5, frozenset({4})]),
        nx.MultiGraph([("a", "b"), ("b", "a"), ("b", "c")]),
    ],
)
def test_nodes_with_any_labels_are_numbered_in_the_graphs_order(graph: nx.Graph) -> None:
    expected = {tuple(sorted(edge)) for edge in nx.convert_node_labels_to_integers(graph).edges()}
    before = [(node, dict(data)) for node, data in graph.nodes(data=True)]
    assert list_links(decentral.Graph(graph).topology) == expected
    assert list_links(resolve_topology(graph, len(graph), None)) == expected
    assert list_links(load_in_experiment(graph, len(graph))) == expected
    assert list(graph.nodes(data=True)) == before


def test_an_object_is_numbered_as_its_file_is_and_says_so(tmp_path: Path) -> None:
    grid = nx.grid_2d_graph(3, 4)
    nx.write_graphml(grid, tmp_path / "grid.graphml")
    (tmp_path / "grid.py").write_text("import networkx as nx\ndef build(nodes=12): return nx.grid_2d_graph(3, 4)\n")
    with pytest.warns(Notice, match=r"its nodes are numbered in their order, \(0, 0\) being 0"):
        given = decentral.Graph(grid)
    for name in ("grid.graphml", "grid.py"):
        assert np.array_equal(decentral.Graph(str(tmp_path / name)).matrix(), given.matrix())
    assert list_links(decentral.Graph(nx.path_graph([30, 10, 20])).topology) == {(0, 2), (0, 1)}


def test_a_list_of_graphs_is_a_schedule_with_one_numbering(tmp_path: Path) -> None:
    source = "import networkx as nx\ndef build(nodes): return nx.cycle_graph('abcd')\n"
    source += "def schedule(turn, nodes): return [('d', 'a'), ('c', 'b')] if turn % 2 else [('a', 'b'), ('c', 'd')]\n"
    (tmp_path / "turns.py").write_text(source)
    topologies = [resolve_topology(TURNS, 4, None), decentral.Graph(TURNS).topology]
    topologies += [load_in_experiment(given, 4) for given in (TURNS, {"name": TURNS}, str(tmp_path / "turns.py"))]
    for topology in topologies:
        assert [list_links(topology, turn) for turn in range(2)] == [{(0, 1), (2, 3)}, {(0, 3), (1, 2)}]
    with pytest.raises(ConfigError, match="not connected"):
        load_in_experiment([TURNS[0], TURNS[0]], 4)


def test_wrap_mixes_along_a_list_of_labeled_graphs() -> None:
    def train(session: Session) -> list[float]:
        model = nn.Linear(1, 1, bias=False)
        model, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), lr=1), topology=TURNS)
        start = next(model.parameters()).item()
        moved = []
        for slope in (session.world.rank + 1, 0):
            optimizer.zero_grad()
            model(torch.tensor([float(slope)])).sum().backward()
            optimizer.step()
            moved.append(start - next(model.parameters()).item())
        return moved

    assert np.allclose(in_sessions(train, nodes=4), [[1.5, 2.5], [1.5, 2.5], [3.5, 2.5], [3.5, 2.5]], atol=1e-6)


def test_graphs_and_methods_have_names_and_no_name_lists_edges() -> None:
    named = nx.Graph(nx.star_graph(3), name="my star")
    graphs = [nx.cycle_graph(4), nx.Graph([(0, 2), (2, 1), (1, 3), (3, 0)]), TURNS, named]
    graphs += [{"name": named, "label": "hub"}, {"name": "ring", "label": "loop 1.5"}]
    compare = [{"topology": graph} for graph in graphs]
    methods = resolve_methods(decentral.load(EXPERIMENT, label="mine", compare=compare, baselines=[]).experiment)
    labels = [method.label for method in methods]
    assert [labels[0], *labels[4:]] == ["mine", "dsgd my star", "dsgd hub", "dsgd loop 1.5"]
    assert [label[15:] for label in labels[1:4]] == [" of 4 edges", " of 4 edges", " of 2 turns"]
    keys = [topology_key(method) for method in methods]
    titles = [cell.title for cell in list_cells(decentral.load(EXPERIMENT, sweep={"topology": graphs[:4]}))]
    assert (len({*keys}), len({*titles}), titles[3]) == (7, 4, "topology=my star")
    assert not any("[" in text for text in (*labels, *keys, *titles))


def test_a_build_with_a_parameter_named_label_gets_the_label(tmp_path: Path) -> None:
    file = tmp_path / "shapes.py"
    file.write_text("import networkx as nx\ndef build(nodes, label='cycle_graph'): return getattr(nx, label)(nodes)\n")
    assert list_links(load_in_experiment({"name": str(file), "label": "path_graph"}, 3)) == {(0, 1), (1, 2)}


def test_a_random_graph_is_drawn_by_each_runs_seed_only_on_request() -> None:
    def draw(run_seed: int, **options: Any) -> set[tuple[int, int]]:
        return list_links(load_in_experiment({"name": "erdos_renyi", **options}, 12, run_seed))

    assert draw(1) == draw(2) == draw(0, seed="run")
    assert draw(1, seed="run") == draw(5, seed=1) != draw(2, seed="run")
    assert list_links(resolve_topology({"name": "erdos_renyi", "seed": "run"}, 12, None, seed=1)) == draw(5, seed=1)


def test_a_run_with_a_schedule_and_a_long_label_opens_again(tmp_path: Path) -> None:
    run = decentral.simulate(EXPERIMENT, topology={"name": TURNS, "label": "x" * 60}, out=tmp_path / "run")
    assert run.graph is not None
    assert list_links(run.graph.topology, 1) == {(0, 3), (1, 2)}
    assert prepare_main_method(decentral.load(EXPERIMENT, label="mine").experiment).label == "mine"


@for_each_row(
    "text",
    [
        f"Link report,,\n,,\n{EDGES}",
        f"Links of March, as measured\n{EDGES.replace(',', ';').replace('.', ',')}",
        f"Links of March\n\n{EDGES.partition(chr(10))[2]}",
        "".join(f",,{line},\n" for line in EDGES.splitlines()),
        f"sep=;\r\n{EDGES.replace(',', ';')}",
        EDGES.replace(",", "|"),
        EDGES.partition("\n")[2].replace(",", "\t").replace("\t", " ", 2),
        EDGES.partition("\n")[2].replace(",", " ").replace("1.5", "1").replace(".", ","),
        EDGES.replace("Bern", "Be\N{COMBINING ACUTE ACCENT}rn", 1).replace("Bern", "B\xe9rn"),
    ],
)
def test_edge_lists_are_read_as_spreadsheets_save_them(text: str, tmp_path: Path) -> None:
    (tmp_path / "edges.csv").write_text(text, encoding="utf-8", newline="")
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*weight")  # metropolis weights leave the file's unused
        graph = decentral.Graph(str(tmp_path / "edges.csv"))
    assert graph.topology.edges == ((0, 1), (0, 2), (0, 3), (1, 2), (2, 3))


def test_names_that_differ_in_case_are_told_even_if_the_graph_is_then_refused(tmp_path: Path) -> None:
    (tmp_path / "edges.csv").write_text(EDGES.replace("Oslo", "OSLO", 1))
    told = "'OSLO' and 'Oslo' are two nodes"
    with pytest.warns(UserWarning, match=told), pytest.raises(ConfigError, match="holds 5 nodes for nodes=4"):
        decentral.Graph(str(tmp_path / "edges.csv"), nodes=4)
    with pytest.warns(UserWarning, match=told):
        decentral.load(EXPERIMENT, topology=nx.path_graph(["Oslo", "Bern", "OSLO", "Rome"]))


def test_an_edge_without_its_source_is_refused(tmp_path: Path) -> None:
    (tmp_path / "edges.csv").write_text("source,target,weight\n,Bern,1.5\n,Rome,2.25\n")
    with pytest.raises(ConfigError, match="line 2 has no source: its cell is empty"):
        decentral.Graph(str(tmp_path / "edges.csv"), nodes=4)
