"""Parsers of graph files. Files may come from anywhere, so nothing in them is executed, fetched or expanded.

GraphML is read without DTD, entities and external references; edge lists may contain only literals; arrays only
numbers, no pickles. Any fault in a file raises a ConfigError. If a format specifies that a graph is directed, an edge
i -> j lets i send to j. Text labels that denote a number become that number.
"""

import csv
import gzip
import re
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from inspect import signature
from io import BytesIO
from pathlib import Path
from typing import Any, Literal
from xml.etree.ElementTree import Element
from zipfile import ZipFile
from zlib import decompressobj

import networkx as nx
import numpy as np
from defusedxml.ElementTree import fromstring
from numpy.lib.format import read_array
from scipy.io import loadmat, mminfo, mmread
from scipy.sparse import issparse, load_npz

from decentral.config.text_encoding import NoTextError, decode, read_text
from decentral.config.text_spellings import AmbiguousNumberError
from decentral.errors import ConfigError
from decentral.topology.files.adjacency_lists import parse_adjacency_list
from decentral.topology.files.dot_files import parse_dot
from decentral.topology.files.edge_lists import parse_edges
from decentral.topology.files.file_graph import (
    FileGraph,
    Reading,
    WrongSizeError,
    format_count,
    format_names,
    merge_parallel_edges,
    number_nodes,
    parse_label,
)
from decentral.topology.files.formats import FORMATS_WITH_DIRECTED, explain_foreign_format, find_format
from decentral.topology.files.matrix_graph import build_matrix_graph
from decentral.topology.files.node_link_files import parse_node_link
from decentral.topology.files.pajek_files import parse_pajek

Parser = Callable[[bytes, Reading], FileGraph]

MAX_BYTES = 64 * 2**20
HEAD_BYTES = 200_000
MAT_HEADER_BYTES, MAT_COMPRESSED = 128, 15
SUITESPARSE_MATRIX = "Problem.A"
GRAPHML = "{http://graphml.graphdrawing.org/xmlns}"
_GML_GRAPH = re.compile(r'"[^"]*"|#.*|(?P<start>\bgraph\s*\[)|NP\.FLOAT64\((?P<number>[^()]*)\)')
_GML_ITEM = re.compile(r'"[^"]*"|\b(node|edge)\s*\[')
_AS_ARRAYS = {"spmatrix": False} if "spmatrix" in signature(mmread).parameters else {}
"""SciPy 1.14 lacks this option of its readers, and the newest releases warn without it."""


def parse_graphml(content: bytes, reading: Reading) -> FileGraph:
    """Parse a GraphML document, the first graph if it contains several; node ids are numbers."""
    root = fromstring(content, forbid_dtd=True, forbid_entities=True, forbid_external=True)
    _check_elements(root, reading)
    graph = nx.read_graphml(BytesIO(content), node_type=parse_label)
    for _, _, data in graph.edges(data=True):
        for key, value in graph.graph["edge_default"].items():
            data.setdefault(key, value)
    folders = sum(node.get("yfiles.foldertype") == "group" for node in root.iter(f"{GRAPHML}node"))
    further = sum(1 for _ in root.iter(f"{GRAPHML}graph")) - 1 - folders  # graphs in folders are read
    return _simplify(graph, format_count("further graph", further))


def parse_gml(content: bytes, reading: Reading) -> FileGraph:
    """Parse a GML document; nodes are named by their labels if these are distinct numbers, else by their ids."""
    text = _GML_GRAPH.sub(_repair_gml, decode(content))
    counts = Counter(_GML_ITEM.findall(text))
    reading.check_size(counts["node"], counts["edge"])
    graph = nx.parse_gml(text.splitlines(), label="id")
    labels = {node: parse_label(str(label)) for node, label in graph.nodes(data="label")}
    if all(isinstance(label, int) for label in labels.values()) and len(set(labels.values())) == len(labels):
        for _, data in graph.nodes(data=True):
            del data["label"]
        graph = nx.relabel_nodes(graph, labels)
    return _simplify(graph)


def _repair_gml(match: re.Match[str]) -> str:
    """Declare a multigraph, without which NetworkX refuses parallel edges; unwrap what it writes of NumPy's floats."""
    return f"{match[0]} multigraph 1 " if match["start"] else match["number"] or match[0]


def parse_gexf(content: bytes, reading: Reading) -> FileGraph:
    """Parse a GEXF document."""
    _check_elements(fromstring(content, forbid_dtd=True, forbid_entities=True, forbid_external=True), reading)
    return _simplify(nx.read_gexf(BytesIO(content), node_type=parse_label))


def _check_elements(root: Element, reading: Reading) -> None:
    counts = Counter(element.tag.rpartition("}")[2] for element in root.iter())
    reading.check_size(counts["node"], counts["edge"])


def _simplify(graph: nx.Graph, unused: tuple[str, ...] = ()) -> FileGraph:
    """Return a graph without parallel edges, with notes on the parts of its file that are not used."""
    return replace(merge_parallel_edges(graph), unused=unused)


def parse_npy(content: bytes, reading: Reading) -> FileGraph:
    """Parse an `(n, n)` array in NumPy's format; by default NumPy refuses pickled objects."""
    return build_matrix_graph(read_array(BytesIO(content)), reading)


def parse_npz(content: bytes, reading: Reading) -> FileGraph:
    """Parse a sparse matrix as scipy.sparse.save_npz writes it."""
    with ZipFile(BytesIO(content)) as archive:
        _check_bytes(sum(member.file_size for member in archive.infolist()))
    return build_matrix_graph(load_npz(BytesIO(content)), reading)


def parse_matrix_market(content: bytes, reading: Reading) -> FileGraph:
    """Parse a matrix in the Matrix Market format."""
    rows, columns, entries, layout, *_ = mminfo(BytesIO(content))
    # A matrix may list each edge twice, and one in the layout `array` also its zeros.
    reading.check_size(max(rows, columns), entries // 2 if layout == "coordinate" else 0)
    if entries > 2 * len(content):
        raise ValueError(f"it declares {entries:,} entries, but has only {len(content):,} bytes")
    return build_matrix_graph(mmread(BytesIO(content), **_AS_ARRAYS), reading)


def parse_mat(content: bytes, reading: Reading) -> FileGraph:
    """Parse a MATLAB file, which has one square matrix, or SuiteSparse's `Problem.A`; the rest is not used."""
    _check_bytes(_measure_mat(content))
    variables = loadmat(BytesIO(content), **_AS_ARRAYS)
    found = {name: value for name, value in variables.items() if not name.startswith("__")}
    if not any(map(_is_square_matrix, found.values())):
        found = dict(field for name, value in found.items() for field in _list_fields(name, value))
    square = {name: value for name, value in found.items() if _is_square_matrix(value)}
    if SUITESPARSE_MATRIX in square:
        square = {SUITESPARSE_MATRIX: square[SUITESPARSE_MATRIX]}
    if len(square) != 1:
        shapes = ", ".join(f"{name} {getattr(value, 'shape', type(value).__name__)}" for name, value in found.items())
        raise ValueError(f"it has {len(square)} square matrices of numbers among {shapes[:120] or 'nothing'}")
    (name, matrix), *_ = square.items()
    graph = build_matrix_graph(matrix, reading)
    return replace(graph, unused=format_names("variable", [other for other in found if other != name]))


def _list_fields(name: str, value: Any) -> list[tuple[str, Any]]:
    """Return the fields of a MATLAB structure, such as `Problem.A`; any other variable is its own field."""
    fields = value.dtype.names if isinstance(value, np.ndarray) and value.size == 1 else None
    return [(f"{name}.{field}", value[field].item()) for field in fields] if fields else [(name, value)]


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


PARSERS: dict[str, Parser] = {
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


_FORMATS_WITHOUT_ENCODING = (*FORMATS_WITH_DIRECTED, "dot", "gml", "pajek")
"""Formats of text that do not specify their encoding."""

_EXPECTED: dict[Parser, str] = {
    parse_graphml: "GraphML without DTD or entities, its node ids 0..nodes-1",
    parse_gml: "GML, its labels or else its ids 0..nodes-1",
    parse_edges: (
        "one edge per line, as `i j`, `i j weight` or columns with a header of source, target and weight; or a matrix"
    ),
    parse_adjacency_list: "a node and its neighbors in each line, as `i j k`",
    parse_npz: "a square sparse matrix as scipy.sparse.save_npz writes it",
    parse_matrix_market: "a square matrix in the Matrix Market format",
    parse_mat: "a MATLAB file up to version 7 with one square matrix; `save -v7` writes it",
    parse_gexf: "GEXF without DTD or entities",
    parse_pajek: "a network of Pajek, with *Vertices and then *Edges, *Arcs, their lists, or *Matrix",
    parse_dot: "a Graphviz file with `i -- j` or `i -> j`",
    parse_npy: "a square array of finite numbers as numpy.save writes it, no pickle",
    parse_node_link: "node-link JSON: nodes with an id, edges or links with source, target and perhaps weight",
}


def read_file(path: Path, reading: Reading | None = None) -> FileGraph:
    """Read the graph in a data file by its suffix, with notes on how it was read; it is not yet validated.

    Raises:
        ConfigError: the file cannot be read, is too large, is malformed or ambiguous, or contradicts `reading`.
    """
    name = find_format(path)
    assert name is not None
    if advice := explain_foreign_format(path):
        raise ConfigError(advice)
    reader = PARSERS[name]
    reading = reading or Reading()
    try:
        content = _read_content(path)
        if name in ("edges", "adjacency_list") and reading.nodes is not None and len(content) > 4 * HEAD_BYTES:
            _check_head(reader, content, reading)
        found = number_nodes(reader(content, reading))
    except WrongSizeError as error:
        raise ConfigError(f"cannot read {path}: {error}") from error
    except AmbiguousNumberError as error:
        raise ConfigError(f"{path}: {error}; or give the graph `decimal: point` or `decimal: comma`") from error
    except Exception as error:
        raise ConfigError(f"cannot read {path}: {_reason(error)}; expected {_EXPECTED[reader]}") from error
    return _note_encoding(found, content) if name in _FORMATS_WITHOUT_ENCODING else found


def _check_head(reader: Parser, content: bytes, reading: Reading) -> None:
    """Raise WrongSizeError if the first lines of a long list have too many nodes; to split all takes gigabytes."""
    try:
        reader(content[:HEAD_BYTES].rpartition(b"\n")[0], reading)
    except WrongSizeError as error:
        raise WrongSizeError(f"in its first lines alone, {error}") from error
    except (ValueError, csv.Error):
        return  # a part of a file need not be valid


def _note_encoding(found: FileGraph, content: bytes) -> FileGraph:
    """Add a note if the names of nodes depend on a guess of the encoding."""
    names = [name for _, name in found.graph.nodes(data="name") if name and not str(name).isascii()]
    if not names or not read_text(content, errors="replace").is_guess:
        return found
    return replace(found, numbering=f"{found.numbering}; not in UTF-8, so {names[0]!r} is a guess")


def _read_content(path: Path) -> bytes:
    with gzip.open(path) if path.suffix.lower() == ".gz" else path.open("rb") as file:
        content = file.read(MAX_BYTES + 1)
    _check_bytes(len(content))
    return content


def _check_bytes(nbytes: int) -> None:
    if nbytes > MAX_BYTES:
        raise WrongSizeError(f"it is larger than {MAX_BYTES // 2**20} MB; take a smaller or sparser graph")


def _reason(error: Exception) -> str:
    text = " ".join(str(error).split())[:200]
    return text if type(error) in (ValueError, NoTextError) and text else f"{type(error).__name__}: {text}"
