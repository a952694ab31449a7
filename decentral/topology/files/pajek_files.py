"""Parser of Pajek's networks. Vertices are known by their numbers; labels are optional, and need not differ.

A network is directed if it has an arc; each of its edges then goes both ways. All relations together are one graph.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any

import networkx as nx
import numpy as np

from decentral.config.text_encoding import decode
from decentral.config.text_spellings import parse_number
from decentral.topology.files.file_graph import FileGraph, Reading, format_count, merge_parallel_edges, parse_label

_WORD = re.compile(r'"([^"]*)"?|([^\s"]\S*)')
_SECTION = re.compile(r"\*\s*([a-zA-Z]*)(.*)")
_RELATION = re.compile(r"(\d+):\s*")
_LINK_SECTIONS = ("arcs", "edges", "arcslist", "edgeslist", "matrix")
_PROJECT_SECTIONS = ("network", "partition", "vector", "permutation", "cluster", "hierarchy")
_DRAWING = re.compile(r"[wcpsal]|[ahk][12]|ap|l[prc]|lphi|la|fos|font", re.IGNORECASE)
"""Parameters by which Pajek draws a link."""

Link = tuple[int, int, dict[str, Any]]


@dataclass
class _Section:
    name: str  # in lower case
    arguments: list[str]
    where: str
    lines: list[tuple[str, str]] = field(default_factory=list)  # position and text


def parse_pajek(content: bytes, reading: Reading) -> FileGraph:
    """Parse a network of Pajek, the first if there are several.

    Raises:
        ValueError: it is no such network.
    """
    text = decode(content, "replace")  # Pajek writes in the code page of its system, on which only the labels depend
    sections, further = _take_network(_split_sections(text))
    vertices = _Vertices(sections[0], reading)
    arcs: list[Link] = []
    edges: list[Link] = []
    for section in sections[1:]:
        if section.name == "matrix":
            links, is_directed = _parse_matrix(section, vertices)
        else:
            links, is_directed = list(_parse_links(section, vertices)), section.name.startswith("arcs")
        (arcs if is_directed else edges).extend(links)
    reading.check_size(vertices.count, len(arcs) + len(edges))
    graph = nx.MultiDiGraph() if arcs else nx.MultiGraph()
    graph.add_nodes_from(vertices.list_nodes())
    backward = [(j, i, data) for i, j, data in edges if arcs and i != j]
    graph.add_edges_from((vertices.nodes[i], vertices.nodes[j], data) for i, j, data in (*arcs, *edges, *backward))
    relations = _count_relations(sections[1:])
    return replace(
        merge_parallel_edges(graph),
        direction_note=f", its {relations} relations taken together" if relations > 1 else "",
        unused=format_count("further section", further),
    )


def _split_sections(text: str) -> list[_Section]:
    sections: list[_Section] = []
    for number, line in enumerate(map(str.strip, re.split(r"\r\n?|\n", text.rstrip("\x1a\x00"))), start=1):
        if not line or line.startswith(("%", "#")):
            continue
        if match := _SECTION.fullmatch(line):
            sections.append(_Section(match[1].lower(), _split_words(match[2]), f"line {number}"))
        elif sections:  # above the first one stand titles
            sections[-1].lines.append((f"line {number}", line))
    return sections


def _take_network(sections: list[_Section]) -> tuple[list[_Section], int]:
    """Return the first network's vertices and links, and the number of the networks and vectors that follow."""
    start = next((at for at, section in enumerate(sections) if section.name != "network"), None)
    if start is None or sections[start].name != "vertices":
        raise ValueError("it does not begin with *Vertices")
    end = next((at for at in range(start + 1, len(sections)) if sections[at].name not in _LINK_SECTIONS), len(sections))
    if end < len(sections) and sections[end].name not in _PROJECT_SECTIONS:
        raise ValueError(f"{sections[end].where} has *{sections[end].name[:40]} in place of links")
    return sections[start:end], sum(section.name in _PROJECT_SECTIONS for section in sections[end:])


def _split_words(line: str) -> list[str]:
    return [quoted or plain for quoted, plain in _WORD.findall(line)]


class _Vertices:
    """The vertices of a network. `nodes` has the node of each number: its label if all are distinct numbers."""

    def __init__(self, section: _Section, reading: Reading) -> None:
        counts = [int(word) for word in section.arguments[:2] if word.isdecimal()]
        if not counts or not counts[0]:
            raise ValueError(f"{section.where} has no number of vertices")
        reading.check_size(counts[0], 0)
        self.count = counts[0]
        self.first_mode = counts[1] if len(counts) > 1 else 0
        self._labels: dict[int, str] = {}
        for where, line in section.lines:
            first, *words = _split_words(line)
            if not first.isdecimal() or int(first) in self._labels:
                raise ValueError(f"{where} begins with {first[:40]!r} in place of the number of a further vertex")
            self._labels[int(first)] = words[0] if words else ""
        # Some programs count from 0, or write the nodes' own numbers; they list every vertex.
        numbers = sorted(self._labels) if len(self._labels) == self.count else range(1, self.count + 1)
        if outside := self._labels.keys() - set(numbers):
            raise ValueError(f"it has the vertex {min(outside)}, though {section.where} counts 1 to {self.count}")
        self.nodes = {number: node for node, number in enumerate(numbers)}
        labels = {number: parse_label(self._labels.get(number, "")) for number in numbers}
        numeric = {number: label for number, label in labels.items() if isinstance(label, int)}
        if len(set(numeric.values())) == self.count:
            self.nodes = numeric
        self._by_label: dict[str, list[int]] = {}
        for number, label in self._labels.items():
            self._by_label.setdefault(label, []).append(number)

    def list_nodes(self) -> list[tuple[int, dict[str, str]]]:
        """Return the nodes with their attributes."""
        labels = self._labels
        return [(node, {"label": labels[at]} if labels.get(at) else {}) for at, node in self.nodes.items()]

    def find(self, word: str, where: str) -> int:
        """Return the number of the vertex that a link names by its number, or by a label that no other has."""
        digits = word.removeprefix("-")  # in lists, a sign only changes how a link is drawn
        numbers = [int(digits)] if digits.isdecimal() else self._by_label.get(word, [])
        if len(numbers) != 1 or numbers[0] not in self.nodes:
            raise ValueError(f"{where} names {word[:40]!r}, which is not one of the {self.count:,} vertices")
        return numbers[0]


def _parse_links(section: _Section, vertices: _Vertices) -> Iterator[Link]:
    for where, line in section.lines:
        relation = _RELATION.match(line)
        first, *words = _split_words(line[relation.end() if relation else 0 :]) or [line]
        source = vertices.find(first, where)
        if section.name.endswith("list"):
            yield from ((source, vertices.find(word, where), {}) for word in words)
        elif words:
            yield source, vertices.find(words[0], where), _parse_data(words[1:])
        else:
            raise ValueError(f"{where} has only {line[:40]!r}")


def _parse_data(words: list[str]) -> dict[str, Any]:
    """Parse what follows the ends of a link: perhaps its weight, then names and values."""
    try:
        weight = {"weight": _parse_weight(words[0])}
    except (IndexError, ValueError):
        weight = {}
    pairs = zip(words[len(weight) :: 2], words[len(weight) + 1 :: 2], strict=False)
    return {key: value for key, value in pairs if key.isidentifier() and not _DRAWING.fullmatch(key)} | weight


def _parse_weight(word: str) -> float:
    return parse_number(word, "," if "," in word else ".")  # Pajek separates no thousands


def _parse_matrix(section: _Section, vertices: _Vertices) -> tuple[list[Link], bool]:
    """Return the links of a matrix, and whether they are arcs. Two modes are its rows and its columns."""
    first = vertices.first_mode
    words = [word for _, line in section.lines for word in line.split()]
    is_two_mode = bool(first) and len(words) != vertices.count**2
    shape = (first, vertices.count - first) if is_two_mode else (vertices.count, vertices.count)
    if len(words) != shape[0] * shape[1]:
        raise ValueError(f"the matrix in {section.where} has {len(words):,} entries for {shape[0]} by {shape[1]}")
    try:
        entries = np.array([_parse_weight(word) for word in words]).reshape(shape)
    except ValueError as error:
        raise ValueError(f"the matrix in {section.where} has an entry that is no number") from error
    is_symmetric = not is_two_mode and np.array_equal(entries, entries.T)
    numbers = list(vertices.nodes)
    links = [
        (numbers[i], numbers[j + first * is_two_mode], {"weight": float(entries[i, j])})
        for i, j in np.argwhere(np.triu(entries) if is_symmetric else entries).tolist()
    ]
    return links, not (is_two_mode or is_symmetric)


def _count_relations(sections: list[_Section]) -> int:
    filled = [section for section in sections if section.lines]
    of_sections = {word[1:] for section in filled for word in section.arguments[:1] if word.startswith(":")}
    of_lines = {match[1] for section in filled for _, line in section.lines if (match := _RELATION.match(line))}
    return len(of_sections | of_lines)
