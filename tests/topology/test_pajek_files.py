"""Pajek's networks are read by the format's rules. NetworkX's reader loses edges, directions and vertices."""

from pathlib import Path

import networkx as nx
import pytest

from decentral.errors import ConfigError
from decentral.topology.files.graph_files import read_file
from tests.support.combinations import for_each_row


def read(folder: Path, lines: str, encoding: str = "utf-8") -> nx.Graph:
    """Read a network whose lines are separated by slashes."""
    (folder / "a.net").write_bytes(lines.replace("/", "\r\n").encode(encoding))
    return read_file(folder / "a.net").graph


@for_each_row(
    ("lines", "nodes", "links"),
    [
        ("*Vertices 3/*Arcs/*Edges/1 2 1/3 2 1", 3, "0-1 1-2"),
        ("*Vertices 4/*Edgeslist/1 2 3 -4/2 3/4", 4, "0-1 0-2 0-3 1-2"),
        ('*Vertices 3/1 "x"/2 "y z"/3 "x"/*Edges/1 2/2 3', 3, "0-1 1-2"),
        ('% made/*Network a b/*VERTICES  4/ 2 "*b" 0.1 0.2 box//*edges/% 1 4/1 2 c Blue', 4, "0-1"),
        ("*Vertices 3/*Arcs/1 2/*Edges/2 3", 3, "0>1 1>2 2>1"),
        ("*Vertices 3/*Arcslist/1 2 3/3 1", 3, "0>1 0>2 2>0"),
        ("*Vertices 3/*Matrix/0 1 0/1 0 2/0 2 0", 3, "0-1 1-2"),
        ("*Vertices 3/*Matrix/0 1 0 0 0 1/1 0 0", 3, "0>1 1>2 2>0"),
        ("*Vertices 5 2/*Matrix/1 1 0/0 1 1", 5, "0-2 0-3 1-3 1-4"),
        ('*Vertices 3/*Edges :1 "likes"/1 2/*Edges :2 "knows"/2 3/1 2', 3, "0-1 1-2"),
        ('*Vertices 3/*Arcs :1 "likes"/*Arcs/1: 2 3/2: 3 1 0.5 [1-4]', 3, "1>2 2>0"),
        ("*Vertices 2/*Edges/1 2/*Partition p/*Vertices 2/1/1/*Network/*Vertices 9/*Edges/1 9", 2, "0-1"),
        ("*Vertices 3/0 a/1 b/2 c/*Edges/0 1/b c", 3, "0-1 1-2"),
        ("*Vertices 3/1 2/2 0/3 1/*Edges/1 2/2 3", 3, "0-1 0-2"),
    ],
)
def test_links(tmp_path: Path, lines: str, nodes: int, links: str) -> None:
    graph = read(tmp_path, lines)
    found = {f"{i}>{j}" if graph.is_directed() else f"{min(i, j)}-{max(i, j)}" for i, j in graph.edges}
    assert (len(graph), found) == (nodes, set(links.split()))


def test_weights_attributes_and_labels(tmp_path: Path) -> None:
    lines = '*Vertices 2/1 "Zürich Nord"/*Edges/1 2 0.25 c Red rate "5 mbit"'
    for encoding in ("utf-8-sig", "cp1252", "utf-16"):
        graph = read(tmp_path, lines, encoding)
        assert graph.edges[0, 1] == {"weight": 0.25, "rate": "5 mbit"}
        assert graph.nodes[0]["name"] == "Zürich Nord"
    assert read(tmp_path, '*Vertices 2/1 "Piešťany"/*Edges/1 2', "cp1250").has_edge(0, 1)


@for_each_row(
    ("lines", "message"),
    [
        ("*Edges/1 2", r"does not begin with \*Vertices"),
        ("*Vertices many", "line 1 has no number of vertices"),
        ("*Vertices 2/*Edges/1 3", "line 3 names '3', which is not one of the 2 vertices"),
        ("*Vertices 3/1 x/2 x/*Edges/x 3", "line 5 names 'x'"),
        ("*Vertices 3/7 x/*Edges", "it has the vertex 7"),
        ("*Vertices 2/1 x/1 y", "line 3 begins with '1'"),
        ("*Vertices 2/*Edges/1", "line 3 has only '1'"),
        ("*Vertices 2/*Edgs/1 2", r"line 2 has \*edgs in place of links"),
        ("*Vertices 2/*Matrix/0 1 1", "3 entries for 2 by 2"),
    ],
)
def test_a_fault_is_named(tmp_path: Path, lines: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read(tmp_path, lines)
