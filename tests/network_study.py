"""`topology: auto` beside arrangements by hand, on drawn networks in virtual time: `python -m tests.network_study -h`.

All arrangements are `streaming` with `bits: auto`, on the images of `tests.streaming_study`, for the time of 400 steps.
A cell is the number of steps in which all-reduce over a free network reaches the same loss. The last merge is free.
"""

# ruff: noqa: T201

from argparse import ArgumentParser
from dataclasses import dataclass
from itertools import combinations
from math import isfinite
from pathlib import Path

import networkx as nx
import numpy as np

from decentral.algorithms.mixers.streams.groups import cover_with_cliques
from decentral.topology.topology import Topology
from tests.streaming_study import LR, Settings, Study, compute_rate, interpolate_steps

STEPS, SLOW = 400, 4.0
DATA: dict[str, Settings] = {"even": {LR: 0.16}, "skewed": {LR: 0.08, "partition": {"name": "dirichlet", "alpha": 0.1}}}


@dataclass(frozen=True)
class DrawnNetwork:
    """Sites of unequal size, with log-normal rates, some slow lines and some missing links."""

    sites: list[list[int]]
    steps: np.ndarray  # (n, n) that a model of 16 bits takes over each link; on the diagonal, over the node's line
    graph: nx.Graph

    @classmethod
    def draw(cls, seed: int) -> "DrawnNetwork":
        random = np.random.default_rng([seed, 41])
        nodes = (4, 6, 8, 12, 8, 16, 6, 8, 24, 12, 4, 8, 12, 6, 16, 8, 32, 4, 8, 12)[seed % 20]
        shares = random.dirichlet([2.0] * int(random.integers(1, min(4, nodes // 2) + 1)))
        site = random.choice(len(shares), nodes, p=shares)
        across = np.triu(random.lognormal(np.log(random.choice([100, 400, 1000])), 0.5, (nodes, nodes)), 1)
        steps = (across + across.T) * (site[:, None] != site)
        lines = random.lognormal(np.log(random.choice([8, 16, 40])), 0.5, nodes)
        np.fill_diagonal(steps, lines * np.where(random.random(nodes) < 0.12, random.uniform(8, 40, nodes), 1))
        graph = nx.complete_graph(nodes)
        for edge in (edge for edge in [*graph.edges] if random.random() < (0.0, 0.1, 0.3)[seed % 3]):
            if not nx.is_connected(nx.restricted_view(graph, [], [edge])):
                continue
            graph.remove_edge(*edge)
        return cls([np.flatnonzero(site == each).tolist() for each in np.unique(site)], steps, graph)

    def arrange(self) -> dict[str, Settings]:
        """Return the settings of each arrangement; where links are missing, cliques cover what would be one group."""
        nodes, lines = [*self.graph], np.diag(self.steps)
        fast = [node for node in nodes if lines[node] <= SLOW * np.median(lines)]
        found = {"auto": self._describe(nodes, None), "one group": self._describe(nodes, self._cover([nodes]))}
        found["pairs"] = self._describe(nodes, self._pair())
        if len(self.sites) > 1:
            found["true sites"] = self._describe(nodes, self._cover([*self.sites, nodes]))
        if 1 < len(fast) < len(nodes) and nx.is_connected(self.graph.subgraph(fast)):
            sites = [[node for node in site if node in fast] for site in self.sites] if len(self.sites) > 1 else []
            found["left out"] = self._describe(fast, self._cover([*sites, fast]))
        return found

    def _cover(self, parts: list[list[int]]) -> list[list[int]]:
        graphs = (nx.compose(nx.empty_graph(len(self.graph)), self.graph.subgraph(part)) for part in parts)
        cliques = (clique for graph in graphs for clique in cover_with_cliques(Topology("part", graph, None)))
        return [*map(list, dict.fromkeys(cliques))]

    def _pair(self) -> list[list[int]]:
        """Return a hypercube over the nodes, site by site, and the links that connect it where some are missing."""
        order = [node for site in self.sites for node in site]
        cube = [(order[i], order[j]) for i, j in combinations(range(len(order)), 2) if (i ^ j).bit_count() == 1]
        pairs = nx.compose(nx.empty_graph(len(order)), self.graph.edge_subgraph(cube))
        for i, j in sorted(self.graph.edges, key=lambda edge: self.steps[edge]):
            if not nx.has_path(pairs, i, j):
                pairs.add_edge(i, j)
        return sorted(map(sorted, pairs.edges))

    def _describe(self, nodes: list[int], groups: list[list[int]] | None) -> Settings:
        rates = [
            [compute_rate("images", each) if each else None for each in self.steps[i, nodes].tolist()] for i in nodes
        ]
        edges = [[nodes.index(i), nodes.index(j)] for i, j in self.graph.subgraph(nodes).edges]
        settings, graph = {"nodes": len(nodes), "clock.rates": rates}, {"name": "edges", "edges": sorted(edges)}
        if groups is None:
            return settings | {"algorithm": "streaming", "topology": {"name": "auto", "graph": graph}}
        listed = [[nodes.index(node) for node in group] for group in groups]
        return settings | {"algorithm": {"name": "streaming", "bits": "auto", "groups": listed}, "topology": graph}


def measure(study: Study, seed: int, data: str) -> dict[str, float]:
    """Return the steps of all-reduce that each arrangement is worth; on skewed data no node is left out."""
    network, common = DrawnNetwork.draw(seed), DATA[data] | {"rounds": STEPS}
    limit = common | {"nodes": len(network.graph), "algorithm": "allreduce", "clock.node_rate_bit_s": None}
    limits = {steps: study.run(limit | {"rounds": steps}, 1) for steps in (STEPS // 8, STEPS)}
    arranged = {name: each for name, each in network.arrange().items() if name != "left out" or data == "even"}
    losses = {name: study.run(common | settings, 1) for name, settings in arranged.items()}
    return {name: interpolate_steps(limits, loss) if isfinite(loss) else 0.0 for name, loss in losses.items()}


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[*range(20)], help="of the networks")
    parser.add_argument("--data", nargs="+", choices=list(DATA), default=list(DATA))
    parser.add_argument("--cache", type=Path, default=Path("runs/network-study.jsonl"), help="a line for each run")
    asked = parser.parse_args()
    names = ("auto", "one group", "pairs", "true sites", "left out")
    print(f"| data | seed | nodes | sites | {' | '.join(names)} | of the best that keeps all | of left out |")
    for data, seed in ((data, seed) for data in asked.data for seed in asked.seeds):
        found, network = measure(Study("images", asked.cache), seed, data), DrawnNetwork.draw(seed)
        best = max(steps for name, steps in found.items() if name not in ("auto", "left out"))
        cells = [f"{found[name]:.0f}" if name in found else "" for name in names]
        cells += [f"{found['auto'] / rival:.2f}" if rival else "" for rival in (best, found.get("left out"))]
        print("|", " | ".join(map(str, [data, seed, len(network.graph), len(network.sites), *cells])), "|", flush=True)


if __name__ == "__main__":
    main()
