"""Turns a topology and the option `groups` into streams. A stream is a group of nodes that are all neighbors."""

from collections.abc import Mapping, Sequence
from itertools import combinations, count, pairwise
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import networkx as nx

from decentral.compression.stream_codes import CODES, FULL_BITS
from decentral.config.section import Section
from decentral.errors import ConfigError
from decentral.topology.topology import Topology

# `Bits` is a key of the table of codes. `Width` is a value of the option `bits`: such a key, or "auto".
if TYPE_CHECKING:
    Bits = int
    Width = int | Literal["auto"]
else:
    Bits = Literal[*CODES]
    Width = Literal[*CODES, "auto"]


class Group(Section):
    """A stream with its own number of bits."""

    nodes: list[int]
    """Members of the stream. They must all be neighbors of each other."""
    bits: Bits
    """Bits per element in this stream."""


Groups = Literal["cliques", "edges"] | list[list[int] | Group]


class Stream(NamedTuple):
    """A group of nodes that average the model together, and the code of their messages."""

    members: tuple[int, ...]  # ascending
    bits: Bits
    adapts: bool = False  # whether owners choose the bits during the run; `bits` is then the upper limit

    @classmethod
    def build(cls, members: Sequence[int], bits: Width) -> "Stream":
        """Return the stream of `members`, given a value of the option `bits`."""
        if bits == "auto":
            return cls(tuple(sorted(members)), 8, adapts=True)
        return cls(tuple(sorted(members)), bits)

    @property
    def has_reference(self) -> bool:
        """Whether the members send differences to a reference, which is the stream's last mean of each fragment."""
        return self.bits != FULL_BITS and len(self.members) > 1


def build_streams(topology: Topology, groups: str | Sequence[Any], bits: Width) -> tuple[Stream, ...]:
    """Return the streams that the option `groups` describes, the same on all nodes.

    Raises:
        ConfigError: a listed group is no clique of the graph, or the groups do not connect all nodes.
    """
    if groups == "cliques" and topology.plan is not None:
        return tuple(Stream.build(group.nodes, group.bits or bits) for group in topology.plan.groups)
    if isinstance(groups, str):
        cliques = topology.edges if groups == "edges" else cover_with_cliques(topology)
        return tuple(Stream.build(members, bits) for members in cliques or [(0,)])  # a single node has no edges
    sections = [Group.model_validate(group) if isinstance(group, Mapping) else group for group in groups]
    listed: list[tuple[Any, Width]] = [
        (group.nodes, group.bits) if isinstance(group, Group) else (group, bits) for group in sections
    ]
    streams = tuple(Stream.build(nodes, group_bits) for nodes, group_bits in listed)
    for stream in streams:
        _check_members(stream.members, topology)
    _check_connected(streams, topology.nodes)
    return streams


def cover_with_cliques(topology: Topology) -> list[tuple[int, ...]]:
    """Return cliques that together contain every edge of the graph.

    Each clique begins as the first edge that is not covered yet. It then grows greedily, by the common neighbor that
    covers the most further edges.
    """
    uncovered = set(topology.edges)
    cliques = []
    for edge in topology.edges:
        if edge not in uncovered:
            continue
        clique = [*edge]
        candidates = {*topology.neighbors(edge[0])} & {*topology.neighbors(edge[1])}
        gains = {j: sum((min(i, j), max(i, j)) in uncovered for i in clique) for j in sorted(candidates)}
        while gains:
            best = max(gains, key=gains.__getitem__)
            if not gains[best]:
                break
            clique.append(best)
            neighbors = {*topology.neighbors(best)}
            gains = {
                j: gain + ((min(best, j), max(best, j)) in uncovered) for j, gain in gains.items() if j in neighbors
            }
        cliques.append(tuple(sorted(clique)))
        uncovered -= {*combinations(cliques[-1], 2)}
    return cliques


def color_streams(streams: Sequence[Stream]) -> list[dict[int, int]]:
    """Color the streams greedily, so that streams with a common member have different colors.

    Returns:
        For each color, a dict from each node to the index of its stream of that color. Nodes without one are left out.
    """
    colors: dict[int, dict[int, int]] = {}
    for index, stream in enumerate(streams):
        color = next(c for c in count() if colors.get(c, {}).keys().isdisjoint(stream.members))
        colors.setdefault(color, {}).update(dict.fromkeys(stream.members, index))
    return [*colors.values()]


def _check_members(members: tuple[int, ...], topology: Topology) -> None:
    if not members or len({*members}) < len(members) or members[0] < 0 or members[-1] >= topology.nodes:
        raise ConfigError(
            f"found the group {[*members]} in `groups`; required: one or more different nodes from 0 to "
            f"{topology.nodes - 1}"
        )
    for i, j in combinations(members, 2):
        if not topology.graph.has_edge(i, j):
            raise ConfigError(
                f"found the group {[*members]} in `groups`, but nodes {i} and {j} are not neighbors in "
                f"{topology.name}; split the group, or use a topology with that edge, such as complete"
            )


def _check_connected(streams: Sequence[Stream], nodes: int) -> None:
    joined = nx.empty_graph(nodes)
    joined.add_edges_from(edge for stream in streams for edge in pairwise(stream.members))
    if apart := sorted(joined.nodes - nx.node_connected_component(joined, 0)):
        raise ConfigError(
            f"found no chain of `groups` from node 0 to node {apart[0]}, so their models would never be averaged; add "
            "a group that joins them"
        )
