"""Parser of Graphviz files, by the grammar of the DOT language; ports and layout are left out.

An end of an edge may be a subgraph or a list, which stands for each of its nodes: `0 -- {2 3}` is two edges.
NetworkX with pydot drops the edges within a cluster, and pydot reads `capacity=1Gbps` as 1.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import pairwise, product
from typing import NamedTuple

import networkx as nx

from decentral.config.text_encoding import decode
from decentral.config.units import is_unit, split_amount
from decentral.topology.files.file_graph import (
    FileGraph,
    Label,
    ListedEdge,
    Reading,
    build_graph,
    format_count,
    parse_label,
)

_TOKEN = re.compile(
    r"""\s+ | //[^\n]* | \#[^\n]* | /\*.*?\*/ | "(?P<quoted>(?:[^"\\]|\\.)*)" | (?P<sign> -> | -- | [{}\[\];,=:+<] ) |
    (?P<word> -?[\d.]+[eE][-+]\d+ | -[\d.]+ | (?:[\w.]|[^\x00-\x7f\s])+ )""",
    re.VERBOSE | re.DOTALL,
)
_BRACKET = re.compile("[<>]")
_DRAWING = re.compile(
    r"(arrow|font|head|tail|label|edge|same|_|l(?:p|head|tail|ayer)).*|.*color.*|x?l(?:p|abel)|(?:min)?len|"
    "weight|dir|pos|style|penwidth|constraint|decorate|tooltip|URL|href|class|comment"
)
"""Attributes by which Graphviz draws an edge."""
_KEYWORDS = ("strict", "graph", "digraph", "subgraph", "node", "edge")
_NAME, _END = "a name", "the end of the file"

Attributes = dict[str, str]


class _Token(NamedTuple):
    kind: str  # _NAME, _END, or the sign or keyword itself
    text: str
    line: int


@dataclass
class _Scope:
    """A graph or subgraph: its nodes in order, and the attributes that its next edges have by default."""

    edge_defaults: Attributes
    nodes: dict[Label, None] = field(default_factory=dict)
    subgraphs: dict[str, "_Scope"] = field(default_factory=dict)


def parse_dot(content: bytes, reading: Reading) -> FileGraph:
    """Parse a graph in the DOT language, the first if there are several.

    Raises:
        ValueError: it is no such graph.
    """
    parser = _Parser(decode(content), reading)
    graphs = [parser.parse_graph()]
    while parser.token.kind != _END:
        graphs.append(parser.parse_graph())
    return replace(graphs[0], unused=(*graphs[0].unused, *format_count("further graph", len(graphs) - 1)))


class _Parser:
    """Recursive descent over the tokens of a text."""

    def __init__(self, text: str, reading: Reading) -> None:
        self._reading = reading
        self._tokens = _split(text)
        self.token = next(self._tokens)

    def parse_graph(self) -> FileGraph:
        self._accept("strict")
        self._directed = self._expect("graph", "digraph").kind == "digraph"
        self._nodes: dict[Label, dict[str, list[str]]] = {}
        self._edges: list[ListedEdge] = []
        self._declared: set[Label] = set()
        self._listed: set[tuple[Label, Label]] = set()
        self._accept(_NAME)
        self._parse_body(_Scope({}))
        self._accept(";")
        self._reading.check_size(len(self._nodes), len(self._edges))
        nodes = nx.Graph()
        nodes.add_nodes_from(self._nodes.items())
        found = build_graph(self._edges, self._directed, nodes, lists_nodes=self._declared == set(self._nodes))
        return replace(found, direction_note="")

    def _parse_body(self, scope: _Scope) -> None:
        self._expect("{")
        while not self._accept("}"):
            if keyword := self._accept("graph", "node", "edge"):
                attributes = self._parse_attributes()
                scope.edge_defaults |= attributes if keyword.kind == "edge" else {}
            elif not self._accept(";"):
                self._parse_statement(scope)

    def _parse_statement(self, scope: _Scope) -> None:
        """Parse a subgraph, nodes, a chain of edges, or an attribute of the graph."""
        line = self.token.line
        name = self._parse_name() if self.token.kind == _NAME else None
        if name is not None and self._accept("="):
            self._parse_name()
            return
        ends = [self._parse_end(scope, name)]
        while self._accept("--", "->"):
            ends.append(self._parse_end(scope))
        attributes = self._parse_attributes()
        self._declared.update(ends[0] if len(ends) == 1 else ())
        if len(ends) == 1 and name is not None and "pos" in attributes:
            self._nodes |= {node: {"pos": attributes["pos"].rstrip("!").split(",")} for node in ends[0]}
        for sources, targets in pairwise(ends):
            self._reading.check_size(0, len(self._edges) + len(sources) * len(targets))
            for source, target in product(sources, targets):
                self._add_edge(source, target, scope.edge_defaults | attributes, f"line {line}")

    def _parse_end(self, scope: _Scope, name: str | None = None) -> list[Label]:
        """Parse a subgraph or a list of nodes, whose first `name` may have been read, and return its nodes."""
        if name is None and self.token.kind in ("subgraph", "{"):
            subgraph = _Scope(dict(scope.edge_defaults))
            if self._accept("subgraph") and self.token.kind == _NAME:
                subgraph = scope.subgraphs.setdefault(self._parse_name(), subgraph)
            self._parse_body(subgraph)
            nodes = list(subgraph.nodes)
        else:
            nodes = [self._parse_node(name)]
            while self._accept(","):
                nodes.append(self._parse_node())
        scope.nodes |= dict.fromkeys(nodes)
        return nodes

    def _parse_node(self, name: str | None = None) -> Label:
        node = parse_label(self._parse_name() if name is None else name)
        while self._accept(":"):  # a port, at which the edge is drawn
            self._parse_name()
        self._nodes.setdefault(node, {})
        return node

    def _parse_attributes(self) -> Attributes:
        attributes = {}
        while self._accept("["):
            while not self._accept("]"):
                key = self._parse_name()
                attributes[key] = self._parse_name() if self._accept("=") else "true"
                self._accept(",", ";")
        return attributes

    def _parse_name(self) -> str:
        name = self._expect(_NAME).text
        while self._accept("+"):
            name += self._expect(_NAME).text
        return name

    def _add_edge(self, source: Label, target: Label, attributes: Attributes, where: str) -> None:
        """Add an edge; in a digraph, in the directions of its arrowheads, and both ways if it has none."""
        try:
            weight = {"weight": float(attributes["weight"])} if attributes.get("weight") else {}
        except ValueError as error:
            raise ValueError(f"{where} has the weight {attributes['weight'][:40]!r}, which is no number") from error
        data = {key: value for key, value in attributes.items() if not _DRAWING.fullmatch(key)} | weight
        if (amount := split_amount(attributes.get("label", ""))) and is_unit(amount.unit):  # such as 100Mbps
            data["label"] = attributes["label"]
        if not self._directed and (target, source) in self._listed:  # a parallel edge, not the way back
            source, target = target, source
        self._listed.add((source, target))
        arrowheads = attributes.get("dir") if self._directed else None
        if arrowheads != "back":
            self._edges.append((source, target, data, where))
        if arrowheads in ("back", "both", "none"):
            self._edges.append((target, source, data, where))

    def _accept(self, *kinds: str) -> _Token | None:
        """Return the next token and move on, if it is of one of these kinds."""
        if self.token.kind not in kinds:
            return None
        token, self.token = self.token, next(self._tokens)
        return token

    def _expect(self, *kinds: str) -> _Token:
        if (token := self._accept(*kinds)) is None:
            required = " or ".join(kind if kind == _NAME else f"`{kind}`" for kind in kinds)
            shown = _END if self.token.kind == _END else repr(self.token.text[:40])
            raise ValueError(f"line {self.token.line} has {shown} in place of {required}")
        return token


def _split(text: str) -> Iterator[_Token]:
    position, line = 0, 1
    while position < len(text):
        match = _TOKEN.match(text, position)
        if match is None:
            raise ValueError(f"line {line} has {text[position : position + 20]!r}")
        end = match.end()
        if match["sign"] == "<":
            end = _find_end_of_html(text, position, line)
            yield _Token(_NAME, text[position + 1 : end - 1], line)
        elif match["quoted"] is not None:
            yield _Token(_NAME, re.sub(r'\\\r?\n|\\(")', r"\1", match["quoted"]), line)
        elif word := match["sign"] or match["word"]:
            yield _Token(word.lower() if match["sign"] or word.lower() in _KEYWORDS else _NAME, word, line)
        position, line = end, line + text.count("\n", position, end)
    yield _Token(_END, "", line)


def _find_end_of_html(text: str, start: int, line: int) -> int:
    depth = 0
    for bracket in _BRACKET.finditer(text, start):
        depth += 1 if bracket[0] == "<" else -1
        if not depth:
            return bracket.end()
    raise ValueError(f"line {line} has a `<` that is never closed")
