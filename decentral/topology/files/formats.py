"""Tells the format of a graph's file by its name. It imports no parser."""

from pathlib import Path

FORMATS = {
    ".graphml": "graphml",
    ".gml": "gml",
    ".edgelist": "edges",
    ".edges": "edges",
    ".txt": "edges",
    ".csv": "edges",
    ".tsv": "edges",
    ".adjlist": "adjacency_list",
    ".npy": "npy",
    ".npz": "npz",
    ".mtx": "matrix_market",
    ".mat": "mat",
    ".gexf": "gexf",
    ".net": "pajek",
    ".dot": "dot",
    ".gv": "dot",
    ".json": "node_link",
}
"""By suffix, the key of the parser in `graph_files.PARSERS`."""
FORMATS_WITH_DIRECTED = ("edges", "adjacency_list", "node_link")
"""Formats that may not specify whether the graph is directed: their parsers take it as an argument."""


def find_format(path: Path) -> str | None:
    """Return the format of a file by its name; None if it is unknown.

    Suffixes may have capitals, and another one, `.gz`, if the file is compressed. Files of the KONECT collection are
    named `out.NAME`.
    """
    name = path.name.lower().removesuffix(".gz")
    return "edges" if name.startswith("out.") else FORMATS.get(Path(name).suffix)
