"""Graph files as collections, editors and spreadsheets write them: the same ring of five nodes in each."""

import gzip
import json
import warnings
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import scipy.io
import scipy.sparse

from decentral.config.loading import validate_sections
from decentral.errors import ConfigError
from decentral.topology import gallery
from decentral.topology.files.file_graph import Reading
from decentral.topology.files.graph_files import read_file
from decentral.topology.topology import Topology
from tests.support.combinations import for_each_row

RING = [(0, 1), (0, 4), (1, 2), (2, 3), (3, 4)]
FROM_1 = "".join(f"{i + 1}\t{j + 1}\n" for i, j in RING)
NAMES = ("Oslo", "Rome", "Lima", "Cairo", "New York")
LINES = "".join(f"{i} {j}\n" for i, j in RING)
TABLE = LINES.replace(" ", ",")

TEXTS = {
    "numbers from 1.txt": FROM_1,
    "numbers with gaps.txt": LINES.replace("4", "70"),
    "numbers of pandas.csv": "from,to\n" + "".join(f"{i}.0,{j}.0\n" for i, j in RING),
    "KONECT.txt": f"% sym unweighted\n% 5 5 5\n{FROM_1}",
    "out.ring": f"% sym unweighted\n{FROM_1}",
    "edges.edges": LINES,
    "count first.txt": f"5 5\n{LINES}",
    "header.txt": f"first second\n{LINES}",
    "commas.txt": LINES.replace(" ", ", "),
    "SHOUTED.CSV": f"SOURCE,TARGET\n{TABLE}",
    "tabs.tsv": f"node1\tnode2\n{LINES}".replace(" ", "\t"),
    "semicolons.csv": "source;target;weight\n" + "".join(f"{i};{j};0,25\n" for i, j in RING),
    "row numbers.csv": ",source,target\n" + "".join(f"{k},{i},{j}\n" for k, (i, j) in enumerate(RING)),
    "empty column.csv": "source,target,\n" + "".join(f"{i},{j},\n" for i, j in RING),
    "Gephi.csv": "Source,Target,Type,Id,Label,timeset,Weight\n"
    + "".join(f"{i},{j},Undirected,{k},,,1.0\n" for k, (i, j) in enumerate(RING)),
    "matrix.csv": "0,1,0,0,1\n1,0,1,0,0\n0,1,0,1,0\n0,0,1,0,1\n1,0,0,1,0\n",
    "matrix.txt": "0 1 0 0 1\n1 0 1 0 0\n0 1 0 1 0\n0 0 1 0 1\n1 0 0 1 0\n",
    "neighbors.adjlist": "# made by a program\n0 1 4\n1 2\n2 3\n3 4\n4\n",
    "Graphviz.dot": 'graph "ring" {\n node [shape=box];\n 0 -- 1 -- 2 -- 3; /* 3 */\n 0 -- 4 [weight=2]\n 3 -- 4\n}\n',
    "tuples.txt": "".join(f"({i}, {j})\n" for i, j in RING),
    "tuples of Python.txt": f"edges = {RING}\n",
    "lists.txt": str([list(edge) for edge in RING]).replace("], [", "],\n ["),
    "tuples with data.txt": "".join(f"({i}, {j}, {{'weight': 1.5}})\n" for i, j in RING),
    "arrows.txt": LINES.replace(" ", " -> "),
    "arrows between hosts.txt": "".join(f"rack {i} -- rack {j}\n" for i, j in [(0, 1), (1, 2), (2, 3), (3, 4), (0, 4)]),
    "lines.txt": LINES.replace(" ", "--"),
    "Pajek.net": "*Vertices 5\n1 1\n2 2\n3 3\n4 4\n5 5\n*Edges\n" + FROM_1.replace("\t", " "),
}


def read(path: Path) -> nx.Graph:
    graph = read_file(path).graph
    assert {tuple(sorted(edge)) for edge in graph.edges} == {*RING}
    assert not graph.is_directed()
    return graph


@for_each_row("name", TEXTS)
def test_texts(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text(TEXTS[name])
    graph = read(tmp_path / name)
    if "semicolons" in name:
        assert {weight for *_, weight in graph.edges(data="weight")} == {0.25}


@for_each_row("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "cp1252"])
@for_each_row("ends", ["\n", "\r\n", "\r"])
def test_encodings_and_line_ends(tmp_path: Path, encoding: str, ends: str) -> None:
    text = "source;target\n" + "".join(f"Zürich {i};Zürich {j}\n" for i, j in RING)
    (tmp_path / "a.csv").write_bytes(text.replace("\n", ends).encode(encoding))
    found = read_file(tmp_path / "a.csv").graph
    assert [found.nodes[node]["name"] for node in found] == [f"Zürich {i}" for i in (0, 1, 4, 2, 3)]


def test_json_as_windows_and_pages_have_it(tmp_path: Path) -> None:
    text = json.dumps(nx.node_link_data(nx.cycle_graph(5)))
    for encoding in ("utf-8-sig", "utf-16"):
        (tmp_path / "a.json").write_text(text, encoding=encoding)
        read(tmp_path / "a.json")
    copied = text.replace('"directed"', "“directed”").replace(" ", "\u00a0")
    (tmp_path / "a.json").write_text(copied, encoding="utf-8")
    read(tmp_path / "a.json")


def test_names_in_an_unknown_encoding_are_told(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes("Zürich,Oslo\nOslo,Rome\n".encode("cp1252"))
    assert read_file(tmp_path / "a.csv").numbering.endswith("; not in UTF-8, so 'Zürich' is a guess")
    (tmp_path / "a.csv").write_text("“Zürich”,\u200bOslo\u00a0\nOslo,Rome\n", encoding="utf-8")
    found = read_file(tmp_path / "a.csv")
    assert "UTF-8" not in found.numbering
    assert [name for _, name in found.graph.nodes(data="name")] == ["Zürich", "Oslo", "Rome"]


def test_files_of_other_programs(tmp_path: Path) -> None:
    ring, matrix = nx.cycle_graph(5), nx.to_scipy_sparse_array(nx.cycle_graph(5))
    nx.write_gexf(ring, tmp_path / "a.gexf")
    nx.write_pajek(ring, tmp_path / "a.net")
    scipy.io.mmwrite(tmp_path / "a.mtx", matrix)
    scipy.sparse.save_npz(tmp_path / "a.npz", scipy.sparse.csr_matrix(matrix))
    (tmp_path / "a.txt.gz").write_bytes(gzip.compress(LINES.encode()))
    for suffix in (".gexf", ".net", ".mtx", ".npz", ".txt.gz"):
        read(tmp_path / f"a{suffix}")


def load(path: Path, nodes: int = 5, **options: Any) -> Topology:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return gallery.load(validate_sections(topology={"name": str(path), **options}).topology, nodes, path.parent)


def test_names_stay_beside_the_numbers(tmp_path: Path) -> None:
    edges = [(NAMES[i], NAMES[j]) for i, j in RING]
    (tmp_path / "a.tsv").write_text("".join(f"{i}\t{j}\n" for i, j in edges))
    document = {"nodes": [{"id": name} for name in NAMES], "links": [{"source": i, "target": j} for i, j in edges]}
    (tmp_path / "b.json").write_text(json.dumps(document))
    found = read_file(tmp_path / "a.tsv")
    assert found.numbering == "; its nodes are numbered in the order of the file, Oslo being 0"
    for name, order in (("a.tsv", (0, 1, 4, 2, 3)), ("b.json", range(5))):
        topology = load(tmp_path / name)
        assert dict(topology.graph.nodes(data="name")) == {number: NAMES[i] for number, i in enumerate(order)}


def test_an_odd_label_is_named(tmp_path: Path) -> None:
    for text, odd in (
        ("0 ~ 1\n", "'~' is neither"),
        ("0 -> 1, 1 -> 2\n", "'0 -> 1'"),
        ("0 1\n(1, 2)\n", "only '.1, 2"),
    ):
        (tmp_path / "a.txt").write_text(text)
        with pytest.raises(ConfigError, match=rf"line \d.* {odd}"):
            read_file(tmp_path / "a.txt")


def test_arrows_count_if_every_node_reaches_every_other(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("New York -> Oslo\nOslo -> Rome 0.5\nRome -> New York\n")
    found = read_file(tmp_path / "a.txt")
    assert found.graph.is_directed()
    assert [found.graph.nodes[node]["name"] for node in range(3)] == ["New York", "Oslo", "Rome"]
    assert found.graph.edges[1, 2] == {"weight": 0.5}
    assert not read_file(tmp_path / "a.txt", Reading(directed=False)).graph.is_directed()
    (tmp_path / "b.txt").write_text("0 -> 1\n1 -> 2\n")
    with pytest.warns(UserWarning, match="2 edges, undirected, since along its arrows not every node reaches"):
        gallery.load(validate_sections(topology="./b.txt").topology, 3, tmp_path)


def test_matlab_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ring = nx.to_scipy_sparse_array(nx.cycle_graph(5)).astype(float)
    for matrix in (ring, ring.toarray()):
        for compressed in (False, True):
            scipy.io.savemat(tmp_path / "a.mat", {"A": matrix, "names": NAMES}, do_compression=compressed)
            read(tmp_path / "a.mat")
    scipy.io.savemat(tmp_path / "b.mat", {"A": np.eye(3), "B": np.eye(4)})
    with pytest.raises(ConfigError, match=r"it has 2 square matrices of numbers among A \(3, 3\), B \(4, 4\)"):
        read_file(tmp_path / "b.mat")
    monkeypatch.setattr("decentral.topology.files.graph_files.MAX_BYTES", 1000)
    scipy.io.savemat(tmp_path / "c.mat", {"A": np.zeros((200, 200))}, do_compression=True)
    with pytest.raises(ConfigError, match="it is larger than"):
        read_file(tmp_path / "c.mat")


def test_a_compressed_file_is_not_unpacked_beyond_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decentral.topology.files.graph_files.MAX_BYTES", 1000)
    (tmp_path / "a.txt.gz").write_bytes(gzip.compress(b"0 1\n" * 100_000))
    scipy.sparse.save_npz(tmp_path / "a.npz", scipy.sparse.csr_matrix((200, 200)))
    for name in ("a.txt.gz", "a.npz"):
        with pytest.raises(ConfigError, match="it is larger than"):
            read_file(tmp_path / name)


def test_a_graph_file_imports_what_lies_beside_it(tmp_path: Path) -> None:
    (tmp_path / "helper_of_a_graph.py").write_text("import networkx as nx\nring = nx.cycle_graph\n")
    (tmp_path / "graph.py").write_text(
        "from helper_of_a_graph import ring\n\ndef build(nodes):\n    return ring(nodes)\n"
    )
    assert load(tmp_path / "graph.py").edges == tuple(RING)
