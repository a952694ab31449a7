"""The graph, the times and the faults of a seed. A gradient takes about a second."""

from dataclasses import dataclass
from math import inf, nan
from random import Random
from typing import NamedTuple

import networkx as nx

from decentral.algorithms.tokens.token_method import TokenMethod
from decentral.config.experiment import Transport
from decentral.interface.guarantees import Guarantee
from decentral.topology.graph_validation import validate_graph
from decentral.topology.topology import Topology
from tests.fault_schedules.methods.catalog import Method
from tests.fault_schedules.simulation.network import Partition

LAST_FAULT_S, LONGEST_S, PATIENCE_S = 7.0, 3.5, 1.5
CALM_S = LAST_FAULT_S + LONGEST_S
"""From here on no fault begins, no partition heals and no message is late."""
TIMEOUT_S = 1000.0
"""So long that no timeout ends a deadlock."""


class Crash(NamedTuple):
    """A time in which a node has no process."""

    node: int
    from_s: float
    until_s: float


class Corruption(NamedTuple):
    """From `at_s` on, the first message of `node` has `value` in place of a number; if compressed, all bits set."""

    node: int
    at_s: float
    value: float


@dataclass(frozen=True)
class Schedule:
    """Everything that happens to a run.

    Attributes:
        late_share: of the messages that take up to `late_s` longer, as when TCP has to send them again.
    """

    seed: int
    topology: Topology
    transport: Transport
    delay_s: float
    late_share: float
    late_s: float
    crashes: list[Crash]
    partitions: list[Partition]
    corruptions: list[Corruption]

    def describe(self) -> str:
        shown = {**vars(self), "topology": self.topology.graph.edges, "transport": f"heal={self.transport.heal}"}
        return "\n".join(f"{name}: {value}" for name, value in shown.items())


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

    crashes = [Crash(random.choice(victims), *draw_interval()) for _ in range(random.randint(has_tokens, 3))]
    sides = [random.sample(victims, random.randint(1, nodes // 2)) for _ in range(random.choice([0, 0, 1, 1, 2]))]
    partitions = sorted((Partition(side, *draw_interval()) for side in sides), key=lambda each: each.from_s)
    # A single message has nothing to compare its size with.
    values = [nan, inf, -inf] + ([] if has_tokens or method.label.startswith("ad-psgd") else [1e30])
    liar = random.choice(victims)
    corruptions = [
        Corruption(liar, draw_interval()[0], random.choice(values)) for _ in range(random.choice([0, 0, 1, 2]))
    ]
    if has_tokens:
        crashes = [crash for crash in crashes if crash.node == crashes[0].node]
        crashes, corruptions = ([], corruptions[:1]) if len(corruptions) > 1 else (crashes, [])
        partitions = [each._replace(until_s=min(each.until_s, each.from_s + 0.7 * PATIENCE_S)) for each in partitions]
    transport = Transport(
        survive=True,
        patience_s=PATIENCE_S,
        timeout_s=TIMEOUT_S,
        connect_timeout_s=PATIENCE_S,
        late="wait",
        max_refusals=random.choice([1, 3]),
        heal=random.random() < 0.5 and can_heal(method, topology),
    )
    delays = random.choice([0.01, 0.1]), random.choice([0, 0.05, 0.3]), random.choice([0.5, 3.0])
    return Schedule(seed, topology, transport, *delays, crashes, partitions, corruptions)
