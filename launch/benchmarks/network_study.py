"""`topology: auto` against groups that are chosen by hand, on random networks in virtual time.

    python -m launch.benchmarks.network_study -h

Each layout runs `streaming` with `bits: auto` on the experiment `streaming_images`, for the time of 400 steps. A cell
is the number of steps in which ideal all-reduce reaches the same loss, and at least 50. The final average costs no
time. docs/results/situations.md has a summary.
"""

import json
from argparse import ArgumentParser
from contextlib import redirect_stderr, suppress
from dataclasses import dataclass
from io import StringIO
from itertools import combinations, product
from math import prod
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import networkx as nx
import numpy as np

import decentral
from decentral.errors import DivergedError
from decentral.experiment.results.speedups import interpolate_seconds
from decentral.topology.auto.planner import Links, find_groups

Settings = dict[str, Any]  # keys of an experiment, as `decentral.simulate` takes them

STEPS, STEP_S, SLOW, MODEL_BITS, LR = 400, 0.01, 4.0, 16 * 29_194, "optimizer.lr"
STREAMING = {"name": "streaming", "outer_momentum": "auto"}
DATA: dict[str, Settings] = {"even": {LR: 0.16}, "skewed": {LR: 0.08, "partition": {"name": "dirichlet", "alpha": 0.1}}}
SEEDS = {"even": (1,), "skewed": (1, 2)}  # of the runs; on skewed data they differ more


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
        """Return the settings of each arrangement."""
        nodes, lines = [*self.graph], np.diag(self.steps)
        fast = [node for node in nodes if lines[node] <= SLOW * np.median(lines)]
        found = {"auto": self._describe(None), "one group": self._describe(self._cover([nodes]))}
        found["pairs"] = self._describe(self._pair())
        if len(self.sites) > 1:
            found["by site"] = self._describe(self._cover([*self.sites, nodes]))
        if 1 < len(fast) < len(nodes) and nx.is_connected(self.graph.subgraph(fast)):
            sites = [[node for node in site if node in fast] for site in self.sites] if len(self.sites) > 1 else []
            found["fast nodes only"] = self._leave_out(fast, self._cover([*sites, fast]))
        return found

    def _cover(self, parts: list[list[int]]) -> list[list[int]]:
        """Return a group for each part; where links are missing, layers of large cliques that connect it."""
        groups: dict[tuple[int, ...], None] = {}
        for nodes in (sorted(each) for part in parts for each in nx.connected_components(self.graph.subgraph(part))):
            rates = nx.to_numpy_array(self.graph, nodes)
            if rates.sum() == len(nodes) * (len(nodes) - 1):
                groups[*nodes,] = None
            else:
                cliques = find_groups(Links(rates, 0 * rates, "equal links"))
                groups |= dict.fromkeys(tuple(nodes[place] for place in clique) for clique in cliques)
        return [[*group] for group in groups if len(group) > 1]

    def _pair(self) -> list[list[int]]:
        """Return a hypercube over the nodes, site by site, and the links that connect it where some are missing."""
        order = [node for site in self.sites for node in site]
        cube = [(order[i], order[j]) for i, j in combinations(range(len(order)), 2) if (i ^ j).bit_count() == 1]
        pairs = nx.compose(nx.empty_graph(len(order)), self.graph.edge_subgraph(cube))
        for i, j in sorted(self.graph.edges, key=lambda edge: self.steps[edge]):
            if not nx.has_path(pairs, i, j):
                pairs.add_edge(i, j)
        return sorted(map(sorted, pairs.edges))

    def _describe(self, groups: list[list[int]] | None) -> Settings:
        rates = [[MODEL_BITS / (each * STEP_S) if each else None for each in row] for row in self.steps.tolist()]
        graph = {"name": "edges", "edges": sorted(map(list, self.graph.edges))}
        settings = {"nodes": len(self.graph), "clock.rates": rates}
        if groups is None:
            return settings | {"algorithm": STREAMING, "topology": {"name": "auto", "graph": graph}}
        return settings | {"algorithm": STREAMING | {"bits": "auto", "groups": groups}, "topology": graph}

    def _leave_out(self, kept: list[int], groups: list[list[int]]) -> Settings:
        """The other nodes are down from the start, with their data; groups must name them all the same."""
        paths = nx.multi_source_dijkstra_path(self.graph, kept)
        out = [node for node in self.graph if node not in kept]
        down = {"duration_s": STEPS * STEP_S, "clock.crashes": [{"node": node} for node in out]}
        return self._describe([*groups, *(paths[node][-2:] for node in out)]) | down


def simulate(settings: Settings, seed: int, cache: Path) -> float | None:
    """Return the merged model's test loss, None if it diverged; a run that the cache has is not repeated."""
    key = {"task": "images", "seeds": [seed], **settings}
    lines = map(json.loads, cache.read_text().splitlines() if cache.exists() else ())
    if (found := next((line for line in lines if line["key"] == key), None)) is None:
        found = {"key": key, "loss": None}
        with TemporaryDirectory() as folder, redirect_stderr(StringIO()), suppress(DivergedError):
            run = decentral.simulate("streaming_images", out=folder, seeds=[seed], **settings)
            found["loss"] = run.evaluations[-1].test_loss
        cache.parent.mkdir(parents=True, exist_ok=True)
        with cache.open("a") as file:
            file.write(json.dumps(found) + "\n")
    return found["loss"]


def measure(cache: Path, network: DrawnNetwork, data: str, seed: int) -> dict[str, float]:
    """Return the steps of all-reduce that each arrangement is worth."""
    common = DATA[data] | {"rounds": STEPS}
    limit = common | {"nodes": len(network.graph), "algorithm": "allreduce", "clock.node_rate_bit_s": None}
    limits = [(steps, simulate(limit | {"rounds": steps}, seed, cache)) for steps in (STEPS // 8, STEPS)]
    losses = {name: simulate(common | settings, seed, cache) for name, settings in network.arrange().items()}
    return {name: interpolate_seconds(limits, loss) if loss else 0.0 for name, loss in losses.items()}


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument(
        "--networks", nargs="+", type=int, default=[*range(25, 45)], help="seeds; the planner was tuned on 0 to 24"
    )
    parser.add_argument("--data", nargs="+", choices=list(DATA), default=list(DATA))
    parser.add_argument("--cache", type=Path, default=Path("runs/network-study.jsonl"), help="file of finished runs")
    asked = parser.parse_args()
    names = ("auto", "one group", "pairs", "by site", "fast nodes only")
    ratios = "auto / best with all nodes | auto / fast nodes only"
    print(f"| data | network | nodes | sites | {' | '.join(names)} | {ratios} |")
    for data, number in product(asked.data, asked.networks):
        network = DrawnNetwork.draw(number)
        runs = [measure(asked.cache, network, data, seed) for seed in SEEDS[data]]
        found = {name: prod(run[name] for run in runs) ** (1 / len(runs)) for name in runs[0]}
        best = max(steps for name, steps in found.items() if name not in ("auto", "fast nodes only"))
        cells = [f"{found[name]:.0f}" if name in found else "" for name in names]
        cells += [f"{found['auto'] / rival:.2f}" if rival else "" for rival in (best, found.get("fast nodes only"))]
        print(
            "|", " | ".join(map(str, [data, number, len(network.graph), len(network.sites), *cells])), "|", flush=True
        )


if __name__ == "__main__":
    main()
