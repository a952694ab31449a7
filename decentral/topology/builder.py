"""Construction of a topology from graphs and an experiment's topology section: weights, scaling, schedule."""

import warnings
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import networkx as nx

from decentral import config
from decentral.errors import ConfigError, Notice, find_stack_level
from decentral.seeding import build_turn_generator
from decentral.topology.canonical_order import order_nodes
from decentral.topology.consensus_check import check_connected, check_consensus
from decentral.topology.edge_coloring import split_into_matchings
from decentral.topology.graph_validation import validate_graph, validate_turn
from decentral.topology.link_keys import take_link_keys
from decentral.topology.mixing import MixingMatrix, build_mixing_matrix
from decentral.topology.node_labels import GIVEN, GraphOrTurns, list_turns
from decentral.topology.raw_topology import RawTopology, simplify_graphs
from decentral.topology.scaling import scale_matrix
from decentral.topology.schedule import AperiodicSchedule, CyclicSchedule, TopologySchedule, weakest_kind
from decentral.topology.topology import Topology
from decentral.topology.user_weights import collect_weight_warnings

SYMMETRIC_WEIGHTS = ("metropolis", "fastest")
"""Weights that only an undirected graph has."""

MAX_ROWS = 20_000_000
"""Limit of the rows of all matrices that a cyclic schedule stores."""

CHECKED_TURNS = 32
"""Number of turns of a user-defined schedule that determine the kind of all its matrices."""

REPEATED_TURNS = 8
"""Number of these turns that are requested twice, to detect a schedule that draws without a seed."""

WeightFunction = Callable[[nx.Graph], MixingMatrix]
"""Function that returns the mixing matrix of one turn's graph, with the section's weights and scaling."""


def build_topology(raw: RawTopology, section: config.Topology, nodes: int, *, mixes: bool = True) -> Topology:
    """Build the topology of a section from the graphs that its name refers to.

    Warns of unused parts of the graphs and of guesses about them.

    Args:
        mixes: False if the method uses no mixing weights, so that warnings about them are omitted.

    Raises:
        ConfigError: the graphs are not valid, or do not permit what the section requires.
    """
    weights = section.weights or raw.weights or "metropolis"
    undirected_for = ""
    if weights in SYMMETRIC_WEIGHTS:
        undirected_for = f"{weights} weights"
    elif section.schedule.name != "static" and weights != "given":  # given weights may differ between the directions
        undirected_for = f"the schedule {section.schedule.name}"
    raw = simplify_graphs(raw, nodes, undirected_for, keeps_partial_links=True)

    def weigh(graph: nx.Graph) -> MixingMatrix:
        return scale_matrix(build_mixing_matrix(graph, weights), section.scaling)

    if raw.turn_graph is None and len(raw.graphs) == 1:
        turns: Sequence[nx.Graph] = [validate_graph(raw.graphs[0], nodes, raw.source)]
        _check_schedule(section, turns[0], raw)
        schedule = SCHEDULES[section.schedule.name](turns[0], weigh, section)
        topology = Topology(section.name, merge_links(turns), schedule)
    elif section.schedule.name != "static":
        raise ConfigError(
            f"{raw.source} has its own graph schedule, found schedule: {section.schedule.name}; remove `schedule`"
        )
    elif raw.turn_graph is not None:
        turns, topology = _build_with_user_schedule(raw, raw.turn_graph, section, nodes, weigh)
    else:
        turns, topology = _build_cyclic(raw, section, nodes, weigh)
    check_consensus(topology.schedule)
    chosen = not mixes or section.weights is not None or raw.weights is not None
    remarks = [*raw.warnings, *_collect_position_warnings(raw, topology.graph)]
    for remark in (*remarks, *collect_weight_warnings(turns, raw.source, section, chosen)):
        warnings.warn(remark, stacklevel=find_stack_level())
    return topology


def build_from_graph(graph: GraphOrTurns, section: config.Topology, nodes: int, *, mixes: bool = True) -> Topology:
    """Build the topology of a networkx graph that the user passes, or of several in turn, with a section's weights.

    Raises:
        ConfigError: the graph has another number of nodes or is not valid, or the section has options of a graph.
    """
    return build_topology(take_given_graphs(graph, section), section, nodes, mixes=mixes)


def take_given_graphs(graph: GraphOrTurns, section: config.Topology) -> RawTopology:
    """Return the graphs that the user passes, with the section's keys `bandwidth` and `latency`.

    Raises:
        ConfigError: these keys are invalid, or the section has options of a graph.
    """
    rest, link_keys = take_link_keys(section)
    check_no_options(rest)
    return RawTopology(list_turns(graph), GIVEN, link_keys=link_keys)


def check_no_options(section: config.Topology) -> None:
    """Raise ConfigError if the section of a graph that the user passes has options, which only a name can take."""
    for key in section.options:
        raise ConfigError(f"found the option {key!r}; a graph object takes only `weights`, `scaling` and `schedule`")


def _collect_position_warnings(raw: RawTopology, links: nx.Graph) -> list[Warning]:
    """Return a notice if nodes have positions that drawings cannot use."""
    had_positions = any(
        "pos" in data for graph in raw.graphs if isinstance(graph, nx.Graph) for data in graph.nodes.values()
    )
    if not had_positions or any("pos" in data for data in links.nodes.values()):
        return []
    return [
        Notice(f"{raw.source}: the nodes' `pos` are not used; a drawing needs two finite coordinates at every node")
    ]


def _build_cyclic(
    raw: RawTopology, section: config.Topology, nodes: int, weigh: WeightFunction
) -> tuple[Sequence[nx.Graph], Topology]:
    """Return the graphs of a cycle, and their topology."""
    turns = [validate_turn(graph, nodes, raw.source) for graph in raw.graphs]
    links = merge_links(turns)
    directed = any(turn.is_directed() for turn in turns)
    validate_graph(nx.compose_all([turn.to_directed() for turn in turns]) if directed else links, nodes, raw.source)
    return turns, Topology(section.name, links, CyclicSchedule(tuple(weigh(turn) for turn in turns)))


def merge_links(graphs: Iterable[nx.Graph]) -> nx.Graph:
    """Return the links of all turns: an undirected graph with the nodes' attributes, and `rate` and `latency`.

    A link whose turns differ in these has the lowest bandwidth and the highest latency.
    """
    union = nx.Graph()
    for graph in graphs:
        union.add_nodes_from(graph.nodes(data=True))
        union.add_edges_from(graph.edges)
        union.graph.update(graph.graph)
        for key, slower in (("rate", min), ("latency", max)):
            for edge, value in nx.get_edge_attributes(graph, key).items():
                union.edges[edge][key] = slower(value, union.edges[edge].get(key, value))
    return nx.freeze(union)


def _check_schedule(section: config.Topology, graph: nx.Graph, raw: RawTopology) -> None:
    """Raise ConfigError if the schedule does not fit the graph, or the required weights."""
    name = section.schedule.name
    if name != "static" and graph.is_directed():
        raise ConfigError(f"schedule: {name} pairs nodes and needs an undirected graph, found a directed one")
    if name == "random-matchings" and section.weights == "uniform":
        raise ConfigError(
            f"schedule: {name} may leave nodes without a partner, but weights: uniform needs equal degrees"
        )
    if name != "matcha":
        return
    scaling = None if section.scaling == "none" else section.scaling
    for key, value in {"weights": section.weights, "scaling": scaling}.items():
        if value is not None:
            raise ConfigError(f"schedule: matcha sets its own mixing weights, found {key}: {value}; remove {key}")
    if raw.weights not in (None, "metropolis"):
        raise ConfigError(
            f"schedule: matcha sets its own mixing weights, but {raw.source} has weights: {raw.weights}; use schedule: "
            "random-matchings"
        )


def _build_with_user_schedule(
    raw: RawTopology, turn: Callable[[int], object], section: config.Topology, nodes: int, weigh: WeightFunction
) -> tuple[Sequence[nx.Graph], Topology]:
    """Return the graphs of the checked turns, and the topology."""
    links = merge_links([validate_graph(raw.graphs[0], nodes, raw.source)])

    def graph_of(number: int) -> nx.Graph:
        source = f"turn {number} of {raw.source}"
        graph = validate_turn(turn(number), nodes, source)
        for i, j in graph.edges:
            if i != j and not links.has_edge(i, j):
                raise ConfigError(f"{source} has the edge {i}-{j}, which build(nodes) lacks; it must return all edges")
        return graph

    checked = [graph_of(number) for number in range(CHECKED_TURNS)]
    kind = weakest_kind(*(weigh(graph).kind for graph in checked))
    for number, graph in enumerate(checked[:REPEATED_TURNS]):
        if graph_of(number).adj != graph.adj:
            raise ConfigError(
                f"turn {number} of {raw.source} has different edges on each call, but every node must get the same "
                "edges; draw from a generator that is seeded by the turn"
            )
    if not section.predates_checks:
        check_connected(checked, graph_of, raw.source)
    return checked, Topology(section.name, links, AperiodicSchedule(lambda number: weigh(graph_of(number)), kind))


def _build_matchings_schedule(graph: nx.Graph, weigh: WeightFunction, section: Any) -> TopologySchedule:  # noqa: ARG001  as the others
    """Build the schedule of all matchings of the graph in turn: in each, a node mixes with at most one neighbor.

    With metropolis weights both nodes take their mean.

    Raises:
        ConfigError: the matrices of so many turns and nodes would fill the memory.
    """
    busiest = max(degree for _, degree in graph.degree)
    if busiest * len(graph) > MAX_ROWS:
        raise ConfigError(
            f"schedule: matchings takes {busiest:,} turns or more, one for each neighbor of the busiest node, of "
            f"{len(graph):,} nodes each; at most {MAX_ROWS:,} rows are kept: use schedule: random-matchings"
        )
    return CyclicSchedule(tuple(weigh(_select_edges(graph, edges)) for edges in _list_matchings(graph) or [()]))


def _list_matchings(graph: nx.Graph) -> list[tuple[tuple[int, int], ...]]:
    """Split a graph into matchings. If its edges have bandwidths, the matchings do not depend on the nodes' numbers."""
    if not nx.get_edge_attributes(graph, "rate"):
        return split_into_matchings(graph)
    links = [
        {j: (edge.get("rate", 0.0), edge.get("latency", 0.0)) for j, edge in graph[i].items()}
        for i in range(len(graph))
    ]
    order = order_nodes(links, [0.0] * len(graph))
    ordered = nx.relabel_nodes(graph, {node: place for place, node in enumerate(order)})
    return [tuple((order[i], order[j]) for i, j in edges) for edges in split_into_matchings(ordered)]


def _build_random_matchings_schedule(
    graph: nx.Graph, weigh: WeightFunction, section: config.Topology
) -> TopologySchedule:
    """Build the schedule of a random maximal matching per turn: edges in random order, taken if both ends are free."""
    assert isinstance(section.schedule, config.RandomMatchings)
    seed, edges = section.schedule.seed, [edge for edge in graph.edges if edge[0] != edge[1]]

    def draw(turn: int) -> MixingMatrix:
        taken, free = [], set(graph)
        for at in build_turn_generator(seed, turn, "random-matchings").permutation(len(edges)).tolist():
            if free.issuperset(edges[at]):
                free.difference_update(edges[at])
                taken.append(edges[at])
        return weigh(_select_edges(graph, taken))

    return AperiodicSchedule(draw, draw(0).kind)


def _build_matcha_schedule(graph: nx.Graph, weigh: WeightFunction, section: config.Topology) -> TopologySchedule:
    from decentral.topology.matcha import build_matcha  # importing scipy.optimize takes half a second

    schedule = section.schedule
    assert isinstance(schedule, config.Matcha)
    matchings = split_into_matchings(graph)
    if not matchings:
        return CyclicSchedule((weigh(graph),))
    is_published = schedule.weight == "published"
    matcha = build_matcha(matchings, len(graph), schedule.budget, schedule.seed, allows_negative_own=is_published)
    return AperiodicSchedule(matcha.draw_matrix, "symmetric")


def _select_edges(graph: nx.Graph, edges: Iterable[tuple[int, int]]) -> nx.Graph:
    """Return a graph of all nodes and some of the edges, with their weights."""
    turn = nx.empty_graph(len(graph))
    turn.add_edges_from((i, j, graph.edges[i, j]) for i, j in edges)
    return turn


SCHEDULES: dict[str, Callable[[nx.Graph, WeightFunction, config.Topology], TopologySchedule]] = {
    "static": lambda graph, weigh, _: CyclicSchedule((weigh(graph),)),
    "matchings": _build_matchings_schedule,
    "random-matchings": _build_random_matchings_schedule,
    "matcha": _build_matcha_schedule,
}
"""Function that builds the schedule of one graph, by the name of the section's schedule."""
