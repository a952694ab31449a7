"""A graph read from a data file, with notes for the user on how it was read.

Edge lists and some tables do not specify whether they are directed. Unless the user does, they are read as undirected,
with a notice.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from numbers import Integral
from typing import Any, TypeGuard
from unicodedata import normalize

import networkx as nx

from decentral.errors import Notice
from decentral.topology.graph_validation import check_size

Label = int | str
ListedEdge = tuple[Label, Label, dict[str, Any], str]
"""Source, target, the edge's data, and its position in the file, for errors."""

USED_ATTRIBUTES = {"id", "key", "pos", "source", "target", "weight"}
"""Attributes that are used, or that only number an edge."""

NAME_ATTRIBUTES = ("name", "label")
"""Attributes of a node that hold its name."""

PARALLEL, REVERSE = "parallel edges", "reverse edges"
"""Attributes of an edge that was listed several times: the data of the others in its direction, and in the opposite."""

NOTES = "table notes"
"""Attribute of a graph: the titles and comments of its table, which may name units."""

MAX_NAMES = 6
SMALL_NODES = 1000

_NAME = re.compile(r"[^\W_].*|_.*\w.*|[-+]?[.\d].*|\(.*\)")


class WrongSizeError(ValueError):
    """A file has too many nodes or edges."""


@dataclass(frozen=True)
class Reading:
    """What the experiment says of a file."""

    nodes: int | None = None  # None for any number
    directed: bool | None = None  # for a file that does not specify it
    decimal: str | None = None  # the sign, for a table whose numbers show none
    predates_checks: bool = False  # True for a stored run of release 0.5, which keeps the links that it had

    def check_size(self, nodes: int, edges: int) -> None:
        """Raise WrongSizeError if a graph is too large to be built. Validation says more about a small one."""
        if self.nodes is not None and nodes > max(self.nodes, SMALL_NODES):
            raise WrongSizeError(f"it has {nodes:,} nodes for nodes={self.nodes}; give a graph of {self.nodes} nodes")
        try:
            check_size(nodes, edges)
        except ValueError as error:
            raise WrongSizeError(str(error)) from error


@dataclass(frozen=True)
class FileGraph:
    """A graph from a file, not yet validated."""

    graph: nx.Graph
    direction_note: str = ""  # how the direction was decided; empty if the file specifies it
    numbering: str = ""  # how nodes got their numbers; empty if the file has 0..n-1
    unused: tuple[str, ...] = ()  # the parts of the file that are not used
    is_ambiguous: bool = False  # True if `direction_note` may well be wrong
    direction_doubt: str = ""  # the error if the user must say whether it is directed
    repeated: tuple[str, ...] = ()  # the note on edges that are listed again
    columns: tuple[str, ...] = ()  # of a table, beside the ends and the weight; they are attributes of its edges
    lists_nodes: bool = False  # True if the file declares each node, so that an odd label is no slip

    def to_warning(self, source: str, used: Collection[str] = (), *, names_attributes: bool = True) -> Warning | None:
        """Return one line on how the file `source` was read; None if nothing was assumed and all of it is used.

        Args:
            used: the attributes that give bandwidths and latencies.
            names_attributes: whether the other attributes are named as unused.
        """
        loops = sum(weight is None for _, _, weight in nx.selfloop_edges(self.graph, data="weight"))
        repeated = () if PARALLEL in used else self.repeated
        attributes = self._describe_unused_attributes({*USED_ATTRIBUTES, *used}) if names_attributes else ()
        unused = (*repeated, *attributes, *self.unused, *format_count("self-loop", loops))
        if not (self.direction_note or self.numbering or unused):
            return None
        edges = self.graph.number_of_edges() - nx.number_of_selfloops(self.graph)
        (size,) = format_count("edge", edges) or ("no edges",)
        kind = "directed" if self.graph.is_directed() else "undirected"
        text = f"{source}: {size}, {kind}{self.direction_note}{self.numbering}"
        text += f"; not used: {', '.join(unused)}" if unused else ""
        return UserWarning(text) if self.is_ambiguous else Notice(text)

    def _describe_unused_attributes(self, used: set[str]) -> tuple[str, ...]:
        of_nodes = dict.fromkeys(name for data in self.graph.nodes.values() for name in data)
        unused = {
            "nodes": [name for name in of_nodes if name not in used and name not in NAME_ATTRIBUTES],
            "edges": [name for name in list_attributes(self.graph) if name not in used and name not in self.columns],
        }
        phrases = [f"{text} of the {of}" for of, names in unused.items() for text in format_names("attribute", names)]
        return *phrases, *format_names("column", [name for name in self.columns if name not in used])


def list_attributes(graph: nx.Graph) -> list[str]:
    """Return the names of the attributes that any edge has, also one that was merged into another."""
    links = (link for data in graph.edges.values() for link in (data, *data.get(PARALLEL, ()), *data.get(REVERSE, ())))
    names = dict.fromkeys(name for link in links for name in link)
    return [name for name in names if isinstance(name, str) and name not in (PARALLEL, REVERSE)]


def number_nodes(found: FileGraph) -> FileGraph:
    """Number the nodes 0..n-1: other numbers in their order, names in that of the file. Names stay as an attribute.

    A list of edges with both numbers and words is returned as it is.
    """
    graph = found.graph
    names = {node: _find_name(node, data) for node, data in graph.nodes(data=True)}
    nx.set_node_attributes(graph, {node: name for node, name in names.items() if name is not None}, "name")
    if set(graph) == set(range(len(graph))):
        return found
    if has_odd_labels(found):  # perhaps a slip, which the check of the nodes names
        return found
    ordered, note = order_nodes(list(graph), "the order of the file")
    numbered = relabel_nodes(graph, {node: number for number, node in enumerate(ordered)})
    return replace(found, graph=numbered, numbering=f"; {note}")


def has_odd_labels(found: FileGraph) -> bool:
    """Return whether a file that does not declare its nodes has both numbers and other labels than tuples."""
    kinds = {type(node) for node in found.graph if not str(node).endswith(")")}
    return len(kinds) > 1 and not found.lists_nodes


def is_number(label: object) -> TypeGuard[int]:
    """Return whether a node's label is a whole number, of Python or of NumPy."""
    return isinstance(label, Integral) and not isinstance(label, bool)


def order_nodes(labels: list[Any], order: str) -> tuple[list[Any], str]:
    """Return labels in the order of their new numbers, and a note that says so; `order` names the given one."""
    if all(map(is_number, labels)):
        ordered = sorted(labels)
        return ordered, f"its nodes {ordered[0]} to {ordered[-1]} are 0 to {len(ordered) - 1} here"
    return labels, f"its nodes are numbered in {order}, {labels[0]} being 0"


def relabel_nodes(graph: nx.Graph, numbers: Mapping[Any, int]) -> nx.Graph:
    """Return a copy of a graph with ascending numbers as labels. Other labels than numbers stay as the `name`."""
    numbered = graph.__class__()
    numbered.graph.update(graph.graph)
    for node in sorted(graph, key=numbers.__getitem__):
        name = _find_name(node, graph.nodes[node])
        numbered.add_nodes_from([(numbers[node], graph.nodes[node] | ({} if name is None else {"name": name}))])
    numbered.add_edges_from((numbers[i], numbers[j], data) for i, j, data in graph.edges(data=True))
    return numbered


def _find_name(node: object, data: Mapping[str, Any]) -> str | None:
    given = next((str(data[key]) for key in NAME_ATTRIBUTES if data.get(key) not in (None, "")), None)
    if given is None and not is_number(node):
        given = str(node)
    return None if given is None or isinstance(parse_label(given), int) else given


def build_graph(
    edges: Iterable[ListedEdge], directed: bool | None, nodes: nx.Graph | None = None, *, lists_nodes: bool = False
) -> FileGraph:
    """Build the graph of the edges that a file lists.

    Args:
        edges: in the file's order. Parallel edges count once, with the data of the first; see `PARALLEL`.
        directed: None if neither the file nor the user specifies it.
        nodes: the nodes with their attributes, if the file lists them too.
        lists_nodes: whether the file must declare each node.

    Raises:
        ValueError: `directed` is None, and an edge is listed in both directions with different weights.
    """
    graph: nx.Graph = nx.DiGraph() if directed else nx.Graph()
    if nodes is not None:
        graph.graph.update(nodes.graph)
        graph.add_nodes_from(nodes.nodes(data=True))
    firsts: dict[tuple[Label, Label], dict[str, Any]] = {}
    listed: set[tuple[Label, Label]] = set()
    repeated = other_weights = 0
    for i, j, data, where in edges:
        first = firsts.get((i, j), None if directed else firsts.get((j, i)))
        if first is None:
            firsts[i, j] = data
            graph.add_edges_from([(i, j, data)])
        elif first.get("weight") != data.get("weight") and directed is None and (i, j) not in listed:
            raise ValueError(
                f"{where} gives the edge {i}-{j} again with other data; directed: true reads them as two edges"
            )
        elif first.get("weight") != data.get("weight") or (i, j) in listed:
            repeated += 1
            other_weights += first.get("weight") != data.get("weight")
        if first is not None and (first or data):
            graph.edges[i, j].setdefault(PARALLEL if (i, j) in firsts else REVERSE, []).append(data)
        listed.add((i, j))
    direction, doubt = _describe_direction(listed, directed)
    weights = f" ({other_weights:,} with a different weight; the first is used)" if other_weights else ""
    note = tuple(phrase + weights for phrase in format_count("repeated edge", repeated))
    return FileGraph(
        graph, direction, direction_doubt=doubt, repeated=note, is_ambiguous=other_weights > 0, lists_nodes=lists_nodes
    )


def merge_parallel_edges(graph: nx.Graph) -> FileGraph:
    """Return the simple graph of a graph or multigraph."""
    edges = ((i, j, data, "") for i, j, data in graph.edges(data=True))
    return replace(build_graph(edges, graph.is_directed(), graph, lists_nodes=True), direction_note="")


def resolve_directed(declared: bool, requested: bool | None) -> bool:
    """Return whether a graph is directed, as its file specifies.

    Raises:
        ValueError: the user specified the opposite.
    """
    if requested not in (None, declared):
        raise ValueError(
            f"it specifies that it is {'directed' if declared else 'undirected'}, found directed: "
            f"{str(requested).lower()}; remove `directed`"
        )
    return declared


def parse_label(text: str) -> Label:
    """Return the number that `text` denotes in plain decimal notation, also as `1.0`, else `text` itself.

    A letter with an accent is one character in the result, also where macOS or a PDF has given two.
    """
    if text.endswith(".0"):  # as pandas saves whole numbers beside missing ones
        return number if isinstance(number := parse_label(text[:-2]), int) else text
    plain = text.isascii() and text.removeprefix("-").isdigit() and len(text) < 10 and str(int(text)) == text
    return int(text) if plain else normalize("NFC", text)


def parse_end(text: str, where: str) -> Label:
    """Return the label of a node in a list; raise ValueError if the text is neither a number nor a name."""
    if not _NAME.fullmatch(text) or "->" in text:
        raise ValueError(f"{where}: {text[:40]!r} is neither a number nor a name of a node")
    return parse_label(text)


def format_names(noun: str, names: list[str]) -> tuple[str, ...]:
    """Format names as one part of a file, such as `columns label, color`; return an empty tuple if there are none."""
    if not names:
        return ()
    shown = ", ".join(" ".join(str(name).split())[:30] for name in names[:MAX_NAMES])
    more = f" and {len(names) - MAX_NAMES} more" if len(names) > MAX_NAMES else ""
    return (f"{noun}{'' if len(names) == 1 else 's'} {shown}{more}",)


def format_count(noun: str, number: int) -> tuple[str, ...]:
    """Format a count as one part of a file, such as `2 self-loops`; return an empty tuple for 0."""
    return (f"{number:,} {noun}{'' if number == 1 else 's'}",) if number > 0 else ()


def _describe_direction(listed: set[tuple[Label, Label]], directed: bool | None) -> tuple[str, str]:
    """Describe how the direction was decided, from the pairs as listed; return also the error if that is ambiguous."""
    if directed is not None:
        return (": the first node of an edge sends to the second" if directed else ""), ""
    single = sum((j, i) not in listed for i, j in listed)
    if not single:  # each edge is listed both ways, so a directed graph would have the same neighbors
        return "", ""
    option = "use `directed: true` if only the first node of an edge sends to the second"
    both = sum((j, i) in listed for i, j in listed if i != j) // 2
    if not both:
        return f"; {option}", ""
    return "", f"found {both:,} edges in both directions and {single:,} in one; {option}, else `directed: false`"
