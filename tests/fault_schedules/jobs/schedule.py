"""The hosts, the times and the faults of a seed. A step takes about a second."""

from dataclasses import dataclass
from math import inf
from random import Random
from typing import NamedTuple

import networkx as nx

from decentral.config import Transport
from tests.fault_schedules.simulation.network import Partition

LOOPS, LOOP_STEPS = 3, 6
SIZE = 4
"""Numbers of a model."""
PHASES = "load", "step", "save", "average", "exit"
PATIENCE_S, TIMEOUT_S, CONNECT_S = 2.0, 12.0, 30.0
FOR_EVER_S = 1000.0
"""A hang of this length outlasts the job."""


class Fault(NamedTuple):
    """What befalls a host when its script enters a phase for the `number`th time.

    A `kill` ends the rank's process, and a `reboot` the whole host, without a word to anybody. In a `hang`, only the
    training thread stands still. An `exit` ends the script early, an `error` ends the job, and in a `partition` nothing
    passes between `side` and the other hosts.
    """

    kind: str
    node: int
    phase: str
    number: int
    lasts_s: float
    side: tuple[int, ...] = ()

    def build_partition(self, now_s: float) -> Partition:
        return Partition(self.side, now_s, now_s + self.lasts_s)


@dataclass(frozen=True)
class Schedule:
    """Everything that happens to a job.

    Attributes:
        streams: whether the nodes train by asynchronous streams, and not in rounds.
        checkpoints: by host, the step of an earlier job's checkpoint on its disk; 0 for none.
        arrivals_s: by host that has a vacant place, when it joins.
    """

    seed: int
    graph: nx.Graph
    streams: bool
    transport: Transport
    step_s: list[float]
    delay_s: float
    checkpoints: list[int]
    arrivals_s: dict[int, float]
    faults: list[Fault]

    def describe(self) -> str:
        shown = {**vars(self), "graph": self.graph.edges, "transport": f"heal={self.transport.heal}"}
        return "\n".join(f"{name}: {value}" for name, value in shown.items())


def draw_schedule(seed: int) -> Schedule:
    """Draw a schedule; every fourth has streams, which take longest to simulate."""
    random = Random(seed)
    nodes = random.choice([2, 3, 3, 3, 4, 5])
    graph = random.choice([nx.complete_graph, nx.complete_graph, nx.cycle_graph, nx.path_graph])(nodes)
    arrivals_s = {nodes - 1: random.uniform(1, 12)} if random.random() < 0.25 else {}
    checkpoints = [random.choice([0, 0, 2 * LOOP_STEPS]) if seed % 3 == 0 else 0 for _ in range(nodes)]
    transport = Transport(survive=True, patience_s=PATIENCE_S, timeout_s=TIMEOUT_S, connect_timeout_s=CONNECT_S)
    transport = transport.model_copy(update={"vacant": [*arrivals_s], "heal": False})
    return Schedule(
        *(seed, graph, seed % 4 == 0, transport),
        step_s=[random.choice([0.5, 1.0, 1.0, 1.5]) for _ in range(nodes)],
        delay_s=random.choice([0.01, 0.1, 0.3]),
        checkpoints=checkpoints,
        arrivals_s=arrivals_s,
        faults=[_draw_fault(random, nodes) for _ in range(random.choice([1, 1, 2, 2, 3, 4]))],
    )


def _draw_fault(random: Random, nodes: int) -> Fault:
    (kind,) = random.choices(["kill", "hang", "reboot", "partition", "exit", "error"], [4, 4, 4, 5, 1, 1])
    (phase,) = random.choices(PHASES, [1, 3, 1, 1, 1])
    number = random.randrange({"step": 2 * LOOP_STEPS, "save": LOOPS, "average": LOOPS}.get(phase, 1))
    lasts_s = random.choice([1.0, 4.0, 7.0, 20.0, FOR_EVER_S if kind == "hang" else inf])
    side = tuple(random.sample(range(nodes), random.randint(1, nodes // 2))) if kind == "partition" else ()
    return Fault(kind, random.randrange(nodes), phase, number, lasts_s, side)
