"""Splits the lists of edges and neighbors that NetworkX saves. It writes labels as they print, without quotation marks.

So a label may contain a separator, as `(0, 1)` and `Paris, France` do. Within brackets, no sign separates labels.
"""

import ast
import re
from collections.abc import Iterator
from typing import Any

from decentral.config.text_spellings import parse_decimal
from decentral.topology.files.file_graph import ListedEdge, parse_label

SEPARATORS = ("\t", ";", "|", ",", " ", ", ")

REMEDY = "save it with a `delimiter` that no name contains, such as a tab, or as GraphML"

_BRACKETED = re.compile(r"(?=.*[,{]|.*\(\))\w*[(\[].*[)\]]")
_BRACKET = re.compile(r"[(\[{]")
_DATA = re.compile(r"""(?<=[\t;|, ])\{(?:\}|['"].*\})$""")
_HEADER = re.compile(r"#.*\r?\n# GMT .*\r?\n#")
_NUMPY_SCALAR = re.compile(r"np\.(?:float|int|uint)\d+\((.*)\)")


def is_bracketed(label: object) -> bool:
    """Return whether a label is a tuple or a set as Python prints it."""
    return isinstance(label, str) and bool(_BRACKETED.fullmatch(label))


def has_adjacency_header(text: str) -> bool:
    """Return whether a text begins with the three comments that NetworkX writes above an adjacency list."""
    return bool(_HEADER.match(text))


def list_lines(text: str) -> list[tuple[str, str]]:
    """Return the position and the text of the lines that are neither empty nor comments."""
    lines = enumerate(map(str.strip, text.splitlines()), start=1)
    return [(f"line {number}", line) for number, line in lines if line and not line.startswith(("#", "%"))]


def split_labels(line: str, separator: str) -> list[str]:
    """Split a line at the separators that stand outside of brackets."""
    parts = line.split(separator)
    if not _BRACKET.search(line):
        return parts
    labels: list[list[str]] = []
    depth = 0
    for part in parts:
        if depth <= 0:
            labels.append([])
        labels[-1].append(part)
        depth = max(depth, 0) + sum(map(part.count, "([{")) - sum(map(part.count, ")]}"))
    return [separator.join(label) for label in labels]


def has_mappings(lines: list[tuple[str, str]]) -> bool:
    """Return whether all lines end in the data of an edge, as NetworkX writes them by default."""
    return bool(lines) and all(_DATA.search(line) for _, line in lines)


def split_edges(lines: list[tuple[str, str]]) -> Iterator[list[ListedEdge]]:
    """Yield the edges for each separator by which all lines are two labels, and perhaps a weight or a mapping."""
    for separator in SEPARATORS if lines else ():
        edges = []
        for where, line in lines:
            if (edge := _split_edge(line, separator, where)) is None:
                break
            edges.append(edge)
        else:
            yield edges


def _split_edge(line: str, separator: str, where: str) -> ListedEdge | None:
    mapping = _DATA.search(line)
    head = line[: mapping.start()].removesuffix(separator) if mapping else line
    fields = split_labels(head, separator)
    is_whole = not mapping or len(head) < mapping.start()
    if not is_whole or len(fields) not in ((2,) if mapping else (2, 3)) or not all(map(_is_label, fields[:2])):
        return None
    data = parse_mapping(mapping[0], where) if mapping else {}
    try:
        data |= {"weight": parse_decimal(field) for field in fields[2:]}  # noqa: B035  of one field at most
    except ValueError:
        return None
    return parse_label(fields[0]), parse_label(fields[1]), data, where


def _is_label(text: str) -> bool:
    is_name = bool(re.match(r"-?\w", text)) and text[-1] not in ",;" and "->" not in text and not _BRACKET.search(text)
    has_closed_brackets = bool(re.match(r"\w.*\(", text)) and text.count("(") == text.count(")")
    return text == text.strip() and (is_name or has_closed_brackets or is_bracketed(text))


def parse_mapping(text: str, where: str) -> dict[str, Any]:
    """Parse the data of an edge. Only literals are evaluated; other values stay text, which a weight must not be.

    Raises:
        ValueError: the text is no mapping by names.
    """
    fault = f"{where} has {text[:40]!r} after the edge"
    if text == "{}":
        return {}
    try:
        tree = ast.parse(text, mode="eval").body
    except (SyntaxError, ValueError, RecursionError, MemoryError) as error:
        raise ValueError(fault) from error
    names = [getattr(key, "value", None) for key in getattr(tree, "keys", [None])]
    if not (isinstance(tree, ast.Dict) and all(isinstance(name, str) for name in names)):
        raise ValueError(f"{fault}, not a mapping by names")
    data = {}
    for name, value in zip(map(str, names), tree.values, strict=True):
        scalar = _NUMPY_SCALAR.fullmatch(ast.unparse(value)) if isinstance(value, ast.Call) else None
        try:
            data[name] = ast.literal_eval(scalar[1] if scalar else value)
        except (ValueError, TypeError, SyntaxError) as error:
            if name == "weight":
                raise ValueError(fault) from error
            data[name] = ast.unparse(value)
    return data


def split_neighbors(lines: list[tuple[str, str]]) -> list[list[str]] | None:
    """Return the labels in each line of an adjacency list, in which each node begins one line; None if it is none."""
    for separator in SEPARATORS:
        rows = [split_labels(line, separator) for _, line in lines]
        nodes = {row[0] for row in rows}
        neighbors = {label for row in rows for label in row[1:]}
        if neighbors and neighbors <= nodes and len(nodes) == len(rows):
            return rows
    has_no_edges = all(len(split_labels(line, separator)) == 1 for _, line in lines for separator in SEPARATORS)
    return [[line] for _, line in lines] if has_no_edges else None
