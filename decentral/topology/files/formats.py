"""Tells the format of a graph's file by its name, and how to convert others. It imports no parser."""

import re
import shlex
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

_FOREIGN_FORMATS = (
    (
        "SNDlib's native format",
        rb"\?SNDlib native format",
        """awk 'BEGIN {print "source,target,capacity"} /^ *[)]/ {on = 0} on && $2 == "(" {print $3 "," $4 "," $6} """
        """$1 == "LINKS" {on = 1}'""",
    ),
    (
        "SNDlib's XML",
        rb"<network\b[^>]*sndlib",
        """awk -F '>' -v RS='<' 'BEGIN {print "source,target,capacity"} $1 == "source" {s = $2; c = 0} """
        """$1 == "target" {t = $2} $1 == "capacity" && p == "preInstalledModule" {c = $2} """
        """$1 == "/link" {print s "," t "," c} {p = $1}'""",
    ),
    (
        "REPETITA's format",
        rb"NODES \d+\s+label x y",
        """awk 'BEGIN {print "source,target,bw_kbit,delay_us"} NF == 6 && $2 != "src" """
        """{print $2 "," $3 "," $5 "," $6}'""",
    ),
)
"""The name of each, a pattern in its first lines, and a command that prints its links as an edge table."""


def find_format(path: Path) -> str | None:
    """Return the format of a file by its name; None if it is unknown.

    Suffixes may have capitals, and another one, `.gz`, if the file is compressed. Files of the KONECT collection are
    named `out.NAME`.
    """
    name = path.name.lower().removesuffix(".gz")
    return "edges" if name.startswith("out.") else FORMATS.get(Path(name).suffix)


def explain_foreign_format(path: Path) -> str | None:
    """Return how to convert a file of SNDlib or REPETITA; None for any other, also if it cannot be opened."""
    try:
        with path.open("rb") as file:
            head = file.read(4096)
    except OSError:
        return None
    for name, pattern, command in _FOREIGN_FORMATS:
        if re.search(pattern, head):
            source, table = shlex.quote(str(path)), shlex.quote(f"{path}.csv")
            return (
                f"{path} is in {name}, which is not read; use the table that this writes: {command} {source} > {table}"
            )
    return None
