"""What a section `topology: auto` says: who may talk, and perhaps how fast."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from secrets import token_hex

import networkx as nx
import numpy as np

from decentral.config.networks import LinkTable, Network
from decentral.errors import ConfigError
from decentral.topology.auto.plan import Plan
from decentral.topology.auto.planner import Links, arrange_groups
from decentral.topology.edge_links import check_link_files, read_edge_links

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
        links = None
        if network.model_dump(exclude_defaults=True):
            # The planner then takes all values from the section, and none from the edges.
            check_link_files(network, nodes, folder, None if graph is None else nx.Graph(list(graph.edges)))
            links = convert_table(network.read(nodes, folder), network.preset or "the given bandwidths")
        elif graph is not None and (of_edges := read_edge_links(graph)) is not None:
            links = Links(*of_edges, "the graph's edges")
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
        raise ConfigError(f"{path}: cannot be written ({error.strerror}); give a file in a writable folder") from error


def convert_table(table: LinkTable, source: str) -> Links:
    """Return what a probe of each pair would find: the rate of the slower direction, through both lines."""
    rates, latencies = np.array(table.rates), np.array(table.latencies)
    rates = np.minimum(rates, np.diag(rates))
    return Links(np.minimum(rates, rates.T), (latencies + latencies.T) / 2, source)
