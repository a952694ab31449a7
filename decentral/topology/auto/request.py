"""What a section `topology: auto` says: who may talk, and perhaps how fast."""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from pathlib import Path
from secrets import token_hex
from typing import TYPE_CHECKING, Any

import networkx as nx
import numpy as np

from decentral.config.networks import LinkTable, Network
from decentral.errors import ConfigError
from decentral.topology.auto.plan import Plan
from decentral.topology.auto.planner import Links, arrange_groups

if TYPE_CHECKING:
    from decentral.config.link_matrices import Quantity

AUTO = "auto"
MOST_NODES = 5000
"""The planner keeps a few numbers for each pair."""


@dataclass(frozen=True)
class Request:
    """The options of a section.

    Args:
        graph: of the pairs that may talk; None for all.
        links: as far as the section gives them.
        file: that keeps the plan.
    """

    nodes: int
    graph: nx.Graph | None
    links: Links | None
    file: Path | None

    @classmethod
    def read(cls, nodes: int, graph: nx.Graph | None, network: Network, file: Path | None, folder: Path) -> "Request":
        """Read the links from the options, or else from the graph's edges; raises ConfigError if they are invalid."""
        if nodes > MOST_NODES:
            raise ConfigError(f"found {nodes} nodes; auto plans for up to {MOST_NODES}: give a graph as the topology")
        if graph is not None and graph.is_directed():
            raise ConfigError("found a directed graph for auto, whose streams need both directions; give a Graph")
        links = None
        if network.model_dump(exclude_none=True):
            links = convert_table(network.read(nodes, folder), network.preset or "the given rates")
        elif graph is not None:
            links = read_edge_links(graph)
        return cls(nodes, graph, links, file and folder / file)

    def read_kept(self) -> Plan | None:
        """Return the plan in the file, if there is one."""
        return Plan.read(self.file) if self.file is not None and self.file.exists() else None

    def keep(self, plan: Plan) -> None:
        """Write a plan to the file, unless there is one."""
        if self.file is not None and not self.file.exists():
            write_plan(plan, self.file)

    def plan(self, assumed: Callable[[], Links] | None = None) -> Plan:
        """Plan by the section's links, or else by others; by default all are equal."""
        links = self.links or (assumed() if assumed else Links.of_equal_rates(self.nodes))
        if self.graph is not None:
            may_talk = nx.to_numpy_array(self.graph, range(self.nodes), weight=None) > 0
            links = links._replace(rates=np.where(may_talk, links.rates, 0.0))
        return arrange_groups(links)


def write_plan(plan: Plan, path: Path) -> None:
    """Write a plan's file, which other processes may write too; raises ConfigError if that fails."""
    try:
        (part := path.with_name(f".{path.name}.{token_hex(4)}")).write_text(plan.to_yaml(), encoding="utf-8")
        part.replace(path)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be written ({error.strerror}); give a file in a folder of yours") from error


def convert_table(table: LinkTable, source: str) -> Links:
    """Return what a probe of each pair would find: the rate of the slower direction, through both lines."""
    rates, latencies = np.array(table.rates), np.array(table.latencies)
    rates = np.minimum(rates, np.diag(rates))
    return Links(np.minimum(rates, rates.T), (latencies + latencies.T) / 2, source)


def read_edge_links(graph: nx.Graph) -> Links | None:
    """Return the links that the edges' `rate` and `latency` give, or None without these; raises ConfigError."""
    if not any({"rate", "latency"} & data.keys() for *_, data in graph.edges(data=True)):
        return None
    rates, latencies, source = Links.of_equal_rates(len(graph), "the graph's edges")
    is_rated = any("rate" in data for *_, data in graph.edges(data=True))
    from decentral.config.link_matrices import LATENCIES, RATES

    for i, j, data in graph.edges(data=True):
        if is_rated and "rate" not in data:
            raise ConfigError(f"found no `rate` at the edge {i}-{j}; give one to all edges, or to none")
        rates[i, j] = rates[j, i] = _read_value(data.get("rate", inf), RATES, f"{i}-{j}")
        latencies[i, j] = latencies[j, i] = _read_value(data.get("latency", 0), LATENCIES, f"{i}-{j}")
    return Links(rates, latencies, source)


def _read_value(value: Any, quantity: "Quantity", edge: str) -> float:
    from decentral.config.link_matrices import read_matrix

    try:
        found = read_matrix([[None, value], [None, None]], quantity, 2)[0][1]
    except ConfigError:
        found = None
    if found is None:
        raise ConfigError(f"found {value!r} at the edge {edge}; required: {quantity.example}, or a number")
    return found
