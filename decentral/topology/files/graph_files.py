"""Parsers of graph files. Files may come from anywhere, so nothing in them is executed, fetched or expanded.

GraphML is read without DTD, entities and external references; edge lists may contain only literals; arrays only
numbers, no pickles. Any fault in a file raises a ConfigError. If a format specifies that a graph is directed, an edge
i -> j lets i send to j. Text labels that denote a number become that number.
"""

import gzip
import json
import re
from collections.abc import Callable
from dataclasses import replace
from inspect import signature
from io import BytesIO
from math import prod
from pathlib import Path
from typing import Any, Literal
from zipfile import ZipFile
from zlib import decompressobj

import networkx as nx
import numpy as np
from defusedxml.ElementTree import fromstring
from numpy.lib import format as npy
from scipy.io import loadmat, mmread
from scipy.sparse import issparse, load_npz

from decentral.config.text_encoding import LEGACY, QUOTES, SPACES, decode, find_encoding
from decentral.errors import ConfigError
from decentral.topology.files.dot_files import parse_dot
from decentral.topology.files.edge_lists import parse_adjacency_list, parse_edges
from decentral.topology.files.file_graph import (
    FileGraph,
    ListedEdge,
    build_graph,
    format_count,
    format_names,
    merge_parallel_edges,
    number_nodes,
    parse_label,
    resolve_directed,
)
from decentral.topology.files.formats import FORMATS_WITH_DIRECTED, find_format
from decentral.topology.files.matrix_graph import build_matrix_graph

MAX_BYTES = 64 * 2**20
MAT_HEADER_BYTES, MAT_COMPRESSED = 128, 15
GRAPHML = "{http://graphml.graphdrawing.org/xmlns}"
_GML_GRAPH = re.compile(r'"[^"]*"|#.*|(?P<start>\bgraph\s*\[)')
_AS_ARRAYS = {"spmatrix": False} if "spmatrix" in signature(mmread).parameters else {}
"""SciPy 1.14 lacks this option of its readers, and the newest releases warn without it."""


def parse_graphml(content: bytes) -> FileGraph:
    """Parse a GraphML document, the first graph if it contains several; node ids are numbers."""
    root = fromstring(content, forbid_dtd=True, forbid_entities=True, forbid_external=True)
    graph = nx.read_graphml(BytesIO(content), node_type=parse_label)
    for _, _, data in graph.edges(data=True):
        for key, value in graph.graph["edge_default"].items():
            data.setdefault(key, value)
    folders = sum(node.get("yfiles.foldertype") == "group" for node in root.iter(f"{GRAPHML}node"))
    further = sum(1 for _ in root.iter(f"{GRAPHML}graph")) - 1 - folders  # graphs in folders are read
    return _simplify(graph, format_count("further graph", further))


def parse_gml(content: bytes) -> FileGraph:
    """Parse a GML document; nodes are named by their labels if these are distinct numbers, else by their ids."""
    # networkx refuses parallel edges unless the file declares a multigraph, which few do.
    text = _GML_GRAPH.sub(lambda match: match[0] + (" multigraph 1 " if match["start"] else ""), decode(content))
    graph = nx.parse_gml(text.splitlines(), label="id")
    labels = {node: parse_label(str(label)) for node, label in graph.nodes(data="label")}
    if all(isinstance(label, int) for label in labels.values()) and len(set(labels.values())) == len(labels):
        for _, data in graph.nodes(data=True):
            del data["label"]
        graph = nx.relabel_nodes(graph, labels)
    return _simplify(graph)


def parse_gexf(content: bytes) -> FileGraph:
    """Parse a GEXF document."""
    fromstring(content, forbid_dtd=True, forbid_entities=True, forbid_external=True)
    return _simplify(nx.read_gexf(BytesIO(content), node_type=parse_label))


def parse_pajek(content: bytes) -> FileGraph:
    """Parse a network of Pajek."""
    found = nx.parse_pajek(decode(content).splitlines())
    for _, data in found.nodes(data=True):
        data.clear()  # its number, and where and how it is drawn
    return _simplify(nx.relabel_nodes(found, {node: parse_label(str(node)) for node in found}))


def _simplify(graph: nx.Graph, unused: tuple[str, ...] = ()) -> FileGraph:
    """Return a graph without parallel edges, with notes on the parts of its file that are not used."""
    return replace(merge_parallel_edges(graph), unused=unused)


def parse_npy(content: bytes) -> FileGraph:
    """Parse an `(n, n)` array in NumPy's format; the number of its bytes is checked before an array is allocated."""
    file = BytesIO(content)
    version = npy.read_magic(file)
    if version not in ((1, 0), (2, 0)):
        raise ValueError(f"it is of format version {version[0]}.{version[1]}")
    shape, by_columns, dtype = (npy.read_array_header_1_0 if version == (1, 0) else npy.read_array_header_2_0)(file)
    if dtype.hasobject:
        raise ValueError("it holds Python objects, which are pickled")
    if dtype.kind not in "biuf":
        raise ValueError(f"it holds {dtype}")
    if len(shape) != 2 or shape[0] != shape[1] or not shape[0]:
        raise ValueError(f"its shape is {shape}")
    entries = content[file.tell() :]
    if len(entries) != prod(shape) * dtype.itemsize:
        raise ValueError(f"shape {shape} of {dtype} takes {prod(shape) * dtype.itemsize} bytes, found {len(entries)}")
    flat = np.frombuffer(entries, dtype).astype(np.float64)
    return build_matrix_graph(flat.reshape(shape, order="F" if by_columns else "C"))


def parse_npz(content: bytes) -> FileGraph:
    """Parse a sparse matrix as scipy.sparse.save_npz writes it."""
    with ZipFile(BytesIO(content)) as archive:
        _check_size(sum(member.file_size for member in archive.infolist()))
    return build_matrix_graph(load_npz(BytesIO(content)))


def parse_matrix_market(content: bytes) -> FileGraph:
    """Parse a matrix in the Matrix Market format."""
    return build_matrix_graph(mmread(BytesIO(content), **_AS_ARRAYS))


def parse_mat(content: bytes) -> FileGraph:
    """Parse a MATLAB file, which has one square matrix; others in it are not used if they are not square."""
    _check_size(_measure_mat(content))
    variables = loadmat(BytesIO(content), **_AS_ARRAYS)
    found = {name: value for name, value in variables.items() if not name.startswith("__")}
    square = {name: value for name, value in found.items() if _is_square_matrix(value)}
    if len(square) != 1:
        shapes = ", ".join(f"{name} {getattr(value, 'shape', type(value).__name__)}" for name, value in found.items())
        raise ValueError(f"it has {len(square)} square matrices of numbers among {shapes[:120] or 'nothing'}")
    (name, matrix), *_ = square.items()
    graph = build_matrix_graph(matrix)
    return replace(graph, unused=format_names("variable", [other for other in found if other != name]))


def _measure_mat(content: bytes) -> int:
    """Return the bytes of a MATLAB file's variables once they are decompressed, up to a little above the limit."""
    order: Literal["big", "little"] = "big" if content[126:128] == b"MI" else "little"
    size, start = 0, MAT_HEADER_BYTES
    while start + 8 <= len(content) and size <= MAX_BYTES:
        kind, length = (int.from_bytes(content[at : at + 4], order) for at in (start, start + 4))
        element = content[start + 8 : start + 8 + length]
        size += len(decompressobj().decompress(element, MAX_BYTES + 1)) if kind == MAT_COMPRESSED else length
        start += 8 + length
    return size


def _is_square_matrix(value: Any) -> bool:
    is_matrix = getattr(value, "ndim", 0) == 2 and value.shape[0] == value.shape[1] and value.dtype.kind in "biuf"
    return is_matrix and (value.shape[0] > 1 or issparse(value))


def parse_node_link(content: bytes, directed: bool | None = None) -> FileGraph:
    """Parse a JSON document in the format of networkx.node_link_data, with its edges under `edges` or `links`."""
    document = _parse_json(decode(content))
    if not isinstance(document, dict) or "nodes" not in document or not {"edges", "links"} & document.keys():
        raise ValueError("it is no mapping with `nodes` and `edges` or `links`")
    if (declared := document.get("directed")) not in (None, True, False):
        raise ValueError(f"its `directed` is {str(declared)[:40]!r}, neither true nor false")
    nodes = nx.Graph()
    nodes.graph.update(document["graph"] if isinstance(document.get("graph"), dict) else {})
    nodes.add_nodes_from((_json_label(node["id"]), node) for node in document["nodes"])
    edges_key = "edges" if "edges" in document else "links"
    edges = (_json_edge(edge, nodes, f"edge {number}") for number, edge in enumerate(document[edges_key]))
    found = build_graph(edges, directed if declared is None else resolve_directed(bool(declared), directed), nodes)
    unused_keys = document.keys() - {"nodes", edges_key, "directed", "multigraph", "graph"}
    unused = format_names("key", sorted(unused_keys))
    return replace(found, direction_note=found.direction_note if declared is None else "", unused=unused)


PARSERS: dict[str, Callable[..., FileGraph]] = {
    "graphml": parse_graphml,
    "gml": parse_gml,
    "edges": parse_edges,
    "adjacency_list": parse_adjacency_list,
    "npy": parse_npy,
    "npz": parse_npz,
    "matrix_market": parse_matrix_market,
    "mat": parse_mat,
    "gexf": parse_gexf,
    "pajek": parse_pajek,
    "dot": parse_dot,
    "node_link": parse_node_link,
}


_FORMATS_WITHOUT_ENCODING = (*FORMATS_WITH_DIRECTED, "dot", "gml")
"""Formats of text that do not specify their encoding."""

_EXPECTED: dict[Callable[..., FileGraph], str] = {
    parse_graphml: "GraphML without DTD or entities, its node ids 0..nodes-1",
    parse_gml: "GML, its labels or else its ids 0..nodes-1",
    parse_edges: (
        "one edge a line, as `i j`, `i j weight` or columns with a header of source, target and weight; or a matrix"
    ),
    parse_adjacency_list: "a node and its neighbors in each line, as `i j k`",
    parse_npz: "a square sparse matrix as scipy.sparse.save_npz writes it",
    parse_matrix_market: "a square matrix in the Matrix Market format",
    parse_mat: "a MATLAB file up to version 7 with one square matrix; `save -v7` writes it",
    parse_gexf: "GEXF without DTD or entities",
    parse_pajek: "a network of Pajek, with *vertices and *edges or *arcs",
    parse_dot: "a Graphviz file with `i -- j` or `i -> j`",
    parse_npy: "a square array of finite numbers as numpy.save writes it, no pickle",
    parse_node_link: "node-link JSON: nodes with an id, edges or links with source, target and perhaps weight",
}


def read_file(path: Path, *, directed: bool | None = None) -> FileGraph:
    """Read the graph in a data file by its suffix, with notes on how it was read; it is not yet validated.

    Args:
        directed: for `FORMATS_WITH_DIRECTED`, if the file does not specify it.

    Raises:
        ConfigError: the file cannot be read, is too large, is malformed, or contradicts `directed`.
    """
    name = find_format(path)
    assert name is not None
    reader = PARSERS[name]
    options = {} if directed is None else {"directed": directed}
    try:
        content = _read_content(path)
        found = number_nodes(reader(content, **options))
    except Exception as error:
        raise ConfigError(f"cannot read {path}: {_reason(error)}; expected {_EXPECTED[reader]}") from error
    return _note_encoding(found, content) if name in _FORMATS_WITHOUT_ENCODING else found


def _note_encoding(found: FileGraph, content: bytes) -> FileGraph:
    """Add a note if the names of nodes depend on a guess of the encoding."""
    names = [name for _, name in found.graph.nodes(data="name") if name and not str(name).isascii()]
    if not names or find_encoding(content) != LEGACY:
        return found
    return replace(found, numbering=f"{found.numbering}; not in UTF-8, so {names[0]!r} is a guess")


def _read_content(path: Path) -> bytes:
    with gzip.open(path) if path.suffix.lower() == ".gz" else path.open("rb") as file:
        content = file.read(MAX_BYTES + 1)
    _check_size(len(content))
    return content


def _check_size(nbytes: int) -> None:
    if nbytes > MAX_BYTES:
        raise ValueError(f"it is larger than {MAX_BYTES // 2**20} MB")


def _parse_json(text: str) -> Any:
    try:
        return json.loads(text)
    except json.JSONDecodeError:
        plain = text.translate(SPACES | QUOTES)  # as copied from a page
        if plain == text:
            raise
        return json.loads(plain)


def _json_edge(edge: dict[str, Any], nodes: nx.Graph, where: str) -> ListedEdge:
    i, j = _json_label(edge["source"]), _json_label(edge["target"])
    for end in (i, j):
        if end not in nodes:
            raise ValueError(f"{where} names the node {str(end)[:40]!r}, which is not among the nodes")
    return i, j, {key: value for key, value in edge.items() if key not in ("source", "target", "key", "id")}, where


def _json_label(label: Any) -> Any:
    if isinstance(label, list | dict) or label is None:
        raise ValueError(f"a node's id is {str(label)[:40]}")
    return parse_label(label) if isinstance(label, str) else label


def _reason(error: Exception) -> str:
    text = " ".join(str(error).split())[:200]
    return text if type(error) is ValueError and text else f"{type(error).__name__}: {text}"
