"""The graph, the times and the faults of a seed. A gradient takes about a second."""

from dataclasses import dataclass
from functools import partial
from math import inf, nan
from random import Random

import networkx as nx

from decentral.algorithms.tokens.token_method import TokenMethod
from decentral.config.experiment import Transport
from decentral.interface.guarantees import Guarantee
from decentral.runtime.simulator import Intervals, Outages, SimulatedLink, VirtualTime
from decentral.topology.graph_validation import validate_graph
from decentral.topology.topology import Topology
from tests.fault_schedules.faulty_network import Corruption, NetworkFaults, Partition
from tests.fault_schedules.methods import Method

LAST_FAULT_S, LONGEST_S, PATIENCE_S = 7.0, 3.5, 1.5
CALM_S = LAST_FAULT_S + LONGEST_S
"""From here on no fault begins and no partition heals; links that lose messages still do, and send them again."""


@dataclass(frozen=True)
class Schedule:
    """Everything that happens to a run; a crash is a node, its beginning and its end."""

    seed: int
    topology: Topology
    link: SimulatedLink
    crashes: list[tuple[int, float, float]]
    faults: NetworkFaults
    transport: Transport

    def build_time(self) -> VirtualTime:
        random, nodes = Random(f"times {self.seed}"), range(self.topology.nodes)
        outages: dict[int, list[Outages]] = {}
        for node, *interval in self.crashes:
            outages.setdefault(node, []).append(Outages(Intervals(interval)))
        return VirtualTime(
            [random.uniform(0.6, 1.4) for _ in nodes],
            lambda i, j: self.link,
            factors=dict.fromkeys(nodes, iter(partial(random.uniform, 0.5, 1.5), None)),
            outages=outages,
            loss_generator=lambda i, j: random,
        )

    def describe(self) -> str:
        edges = f"edges {self.topology.graph.edges}{', which heal' * self.transport.heal}"
        return f"{edges}\n{self.link}\ncrashes {self.crashes}\n{self.faults}"


def can_heal(method: Method, topology: Topology) -> bool:
    is_fixed = topology.schedule.period == 1 and topology.schedule.kind == "symmetric"
    return is_fixed and Guarantee.NEW_NEIGHBORS in method.algorithm.to_part("").guarantees


def draw_schedule(method: Method, seed: int) -> Schedule:
    """Draw faults that a method promises to survive; one node is spared, so that a model is left.

    Token methods promise less: failures of one node, a graph that stays connected, no link that fails by itself.
    """
    random, has_tokens = Random(seed), isinstance(method.algorithm, TokenMethod)
    nodes = random.choice([3, 4, 4, 4, 5, 6])
    graph = nx.gnp_random_graph(nodes, 0.3, seed=random)
    graph.add_edges_from((nx.cycle_graph(nodes) if has_tokens else nx.random_labeled_tree(nodes, seed=random)).edges)
    topology = method.suit(Topology.static("drawn", validate_graph(graph, nodes, "drawn"), "metropolis"))
    nodes = topology.nodes  # more, if the graph is one of groups
    victims = random.sample(range(nodes), nodes - 1)

    def draw_interval() -> tuple[float, float]:
        from_s = random.uniform(0, LAST_FAULT_S)
        return from_s, from_s + random.choice([0.01, random.uniform(0, LONGEST_S), LONGEST_S, inf])

    crashes = [(random.choice(victims), *draw_interval()) for _ in range(random.randint(has_tokens, 3))]
    sides = [random.sample(victims, random.randint(1, nodes // 2)) for _ in range(random.choice([0, 0, 1, 1, 2]))]
    partitions = [Partition(side, *draw_interval()) for side in sides]
    # A single message has nothing to compare its size with.
    values = [nan, inf, -inf] + ([] if has_tokens or method.label.startswith("ad-psgd") else [1e30])
    liar = random.choice(victims)
    corruptions = [
        Corruption(liar, draw_interval()[0], random.choice(values)) for _ in range(random.choice([0, 0, 1, 2]))
    ]
    if has_tokens:
        crashes = [crash for crash in crashes if crash[0] == crashes[0][0]]
        crashes, corruptions = ([], corruptions[:1]) if len(corruptions) > 1 else (crashes, [])
        partitions = [each._replace(until_s=min(each.until_s, each.from_s + 0.7 * PATIENCE_S)) for each in partitions]
    delayed, duplicated, loss = (random.choice([0, 0.05, 0.3]) for _ in range(3))
    faults = NetworkFaults(seed, delayed, duplicated, random.choice([0.5, 3.0]), CALM_S, partitions, corruptions)
    link = SimulatedLink(random.choice([0.01, 0.1]), loss=loss, retransmit_s=0.25)
    transport = Transport(patience_s=PATIENCE_S, late="wait", max_refusals=random.choice([1, 3]))
    transport = transport.model_copy(update={"heal": random.random() < 0.5 and can_heal(method, topology)})
    return Schedule(seed, topology, link, crashes, faults, transport)
