"""The streams, the times and the faults of a seed. The fastest step takes about a second."""

from dataclasses import dataclass, field, replace
from math import inf
from random import Random
from typing import Any, Literal, NamedTuple

import networkx as nx
import numpy as np

from decentral.algorithms.streaming.asynchronous import Streams
from decentral.topology.auto.planner import Links, arrange_groups
from decentral.topology.graph_validation import validate_graph
from decentral.topology.topology import Topology

LONGEST_DELAY_S, SLOWEST = 1000.0, 12.0
STANDSTILL_S = 400.0


class Fault(NamedTuple):
    """A frozen node does nothing, one that evaluates only answers, and a dead one returns with a fresh state."""

    kind: Literal["freeze", "evaluation", "death"]
    node: int
    from_s: float
    until_s: float


class Delay(NamedTuple):
    """Of one direction of a link; nothing arrives during the jam."""

    usual_s: float
    has_tail: bool = False
    jam: tuple[float, float] = (inf, inf)

    def draw_arrival_s(self, now_s: float, random: Random) -> float:
        at_s = now_s + min(self.usual_s * (random.paretovariate(1) if self.has_tail else 1), LONGEST_DELAY_S)
        return self.jam[1] if self.jam[0] <= at_s < self.jam[1] else at_s


@dataclass
class Schedule:
    """Everything that happens to a run. From `calm_s` on links are quick, and no fault begins.

    Attributes:
        task: what a step does: nothing; descend a quadratic; or go straight on, past one node's long standstill.
        speeds: by node, the duration of a step in each third of the time before the calm, which keeps the last.
        ends: of segments; for each, when each node stops.
    """

    seed: int
    mixer: Streams
    nodes: int
    size: int
    task: Literal["still", "quadratic", "straight"]
    starts_equal: bool
    has_little_room: bool
    calm_s: float
    calm_delay_s: float
    delays: dict[tuple[int, int], Delay]
    speeds: list[list[float]]
    faults: list[Fault] = field(default_factory=list)
    ends: list[list[float]] = field(default_factory=list)

    def describe(self) -> str:
        return "\n".join(f"{name}: {value}" for name, value in {**vars(self), "streams": self.mixer.streams}.items())


def draw_schedule(seed: int) -> Schedule:
    """Draw a schedule; long ones are rarer, and have slower links, so that each has a few thousand events."""
    random = Random(seed)
    task: Any = random.choices(["still", "quadratic", "straight"], [6, 3, 1])[0]
    length, fragments = random.choice([3, 16, 70]), random.choice([1, 1, 2, 2, 2, 3, 3, 4, random.randint(5, 12)])
    size = length * fragments - random.randrange(length)
    momentum = random.choice({"still": [0, 0, 0.8], "quadratic": [0, 0.6, 0.8, 0.8], "straight": [0]}[task])
    options = {"fragment": length, "outer_momentum": momentum, "window": random.choice([1, 2, 2, 4])}
    nodes, mixer = _draw_streams(random, seed % 7 == 3, **options)
    groups = [*(stream.members for stream in mixer.streams), *(mixer.spares or ())]
    links = sorted({(i, j) for members in groups for i in members for j in members if i != j})
    calm_s = random.choices([15.0, 100.0, 400.0, 2500.0], [4, 5, 4, 1 if fragments < 5 else 0.3])[0]
    schedule = Schedule(
        *(seed, mixer, nodes, size, task),
        starts_equal=task != "still" and random.random() < 0.7,
        has_little_room=random.random() < 0.3,
        calm_s=calm_s,
        calm_delay_s=random.choice([0, 0.1, 1]),
        delays=_draw_delays(random, links, calm_s),
        speeds=[_draw_speeds(random) for _ in range(nodes)],
    )
    (_add_standstill if task == "straight" else _add_faults)(schedule, random)
    return schedule


def _draw_streams(random: Random, is_planned: bool, **options: Any) -> tuple[int, Streams]:
    nodes, layout = random.choice([2, 3, 3, 3, 4, 4, 4, 5, 6]), random.choice(["edges", "cliques", "all", "sites"])
    graph = nx.gnp_random_graph(nodes, {"edges": 0.2, "cliques": 0.5}.get(layout, 1), seed=random)
    graph.add_edges_from(nx.random_labeled_tree(nodes, seed=random).edges)
    groups: Any = "edges" if layout == "edges" else "cliques"
    widths = [16, 16, 16, 8, 4, 2, 1]
    if layout == "sites":
        cut = random.randint(1, nodes - 1)
        sites = [[*range(cut)], [*range(cut, nodes)]]
        across = [node for site in sites for node in random.sample(site, random.randint(1, len(site)))]
        groups = [{"nodes": members, "bits": random.choice(widths)} for members in (*sites, across)]
    topology = Topology.static("drawn", validate_graph(graph, nodes, "drawn"), "metropolis")
    if is_planned:
        rates = nx.to_numpy_array(graph, range(nodes)) * [random.choice([1e6, 1e8, 1e8]) for _ in range(nodes)]
        plan = arrange_groups(Links(np.minimum(rates, rates.T), 0 * rates, "drawn"))
        return nodes, Streams(**options | {"window": None}).for_topology(replace(topology, plan=plan))
    return nodes, Streams(groups=groups, bits=random.choice(widths), **options).for_topology(topology)  # type: ignore[arg-type]


def _draw_interval(random: Random, calm_s: float) -> tuple[float, float]:
    from_s = random.choice([0, *(random.uniform(0, 0.7 * calm_s) for _ in range(5))])
    return from_s, min(from_s + random.choice([0.05, 0.2, 0.4]) * calm_s, calm_s)


def _draw_delays(random: Random, links: list[tuple[int, int]], calm_s: float) -> dict[tuple[int, int], Delay]:
    usual = [calm_s / 60, calm_s / 25, calm_s / 8, 0.4 * calm_s, *[0.0, 0.0] * (calm_s < 20)]
    drawn = random.sample(usual, random.randint(1, 3))
    tails, jams = random.choice([0, 0, 0.3, 1]), random.choice([0, 0, 0.3, 1])
    return {
        link: Delay(
            random.choice(drawn),
            random.random() < tails,
            _draw_interval(random, calm_s) if random.random() < jams else (inf, inf),
        )
        for link in links
    }


def _draw_speeds(random: Random) -> list[float]:
    steps_s = [random.choice([1, 1, 1, 1.3, 2, 4, SLOWEST]) for _ in range(3)]
    return steps_s if random.random() < 0.3 else [steps_s[0]] * 3


def _add_faults(schedule: Schedule, random: Random) -> None:
    nodes, calm_s = range(schedule.nodes), schedule.calm_s
    for kind in random.choices(["freeze", "evaluation", "death"], k=random.choice([0, 0, 1, 2, 4])):
        from_s, until_s = _draw_interval(random, calm_s)
        is_final = kind == "death" and random.random() < 0.3
        schedule.faults.append(Fault(kind, random.choice(nodes), from_s, inf if is_final else until_s))  # type: ignore[arg-type]
    if random.random() < 0.3:
        together = Fault(random.choice(["freeze", "evaluation"]), 0, *_draw_interval(random, calm_s))
        schedule.faults += [together._replace(node=node) for node in nodes]
    for at_s in sorted(random.uniform(0, 0.8 * calm_s) for _ in range(random.choice([0, 0, 0, 1, 2]))):
        scatter_s = random.choice([0, 0, 0.2 * calm_s])
        schedule.ends.append([at_s + random.uniform(0, scatter_s) for _ in nodes])


def _add_standstill(schedule: Schedule, random: Random) -> None:
    """One long fault of one node, and nothing else, so that it is clear what the others must do."""
    from_s, kind = random.uniform(0, 40), random.choice(["freeze", "freeze", "freeze", "evaluation", "death"])
    schedule.faults = [Fault(kind, random.randrange(schedule.nodes), from_s, from_s + STANDSTILL_S)]  # type: ignore[arg-type]
    schedule.calm_s, schedule.starts_equal = from_s + STANDSTILL_S, True
    schedule.delays = {link: Delay(random.uniform(1.5, 3)) for link in schedule.delays}
    schedule.speeds = [[1.0] * 3] * schedule.nodes
