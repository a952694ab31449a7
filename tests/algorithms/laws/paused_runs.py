"""Runs in which one node pauses."""

from dataclasses import dataclass
from math import inf
from typing import Any

import numpy as np

from decentral.algorithms import STREAMING_METHODS
from decentral.algorithms.hub.hub_method import HUB, HubMethod
from decentral.config.registry import METHODS, class_of
from decentral.runtime.simulator import Intervals, Outages, SimulatedLink, Slowdowns, VirtualTime
from decentral.topology.topology import Topology
from tests.algorithms.contract.free_runs import play_freely
from tests.algorithms.contract.oracle import Matrix
from tests.algorithms.contract.problems import DIMENSION, Quadratics, shipped
from tests.algorithms.contract.runs import sgd
from tests.topology.topologies import one_way_ring

ASYNCHRONOUS = [name for name in METHODS if name != "ddp" and class_of(name).is_asynchronous]

OPTIONS: dict[str, dict[str, Any]] = {
    "fedbuff": {"every": 2, "buffer": 3},
    "fedasync": {"every": 2},
    "fedfix": {"every": 2, "every_s": 2.5},
    "ringmaster": {"drop_after": 8},
    "streaming": {"outer_momentum": "auto"},
    "streaming-diloco": {"outer_momentum": 0.6},  # at 0.9 it overshoots without any pause
}
FURTHER: dict[str, dict[str, Any]] = {
    "swift every 2": {"every": 2},
    "swift without memory": {"memory": False},
    "fedasync without weights": {"weigh": "constant"},
    "dc-asgd adaptive": {"adaptive": True},
}
"""Not `max_delay`, `wait_for` or an `assign` other than ready: by these the user asks to wait for slow nodes."""

NODES, DURATION_S, TOLERANCE = 5, 160, 0.06
"""The tolerance is a share of the way from the start to the optimum."""


@dataclass(frozen=True)
class Pauses:
    bounds_s: tuple[float, ...] = (4.5, 145.0)  # beginning and end of each
    nodes: tuple[int, ...] = (4,)
    graph: str = "ring"
    slowdown: float = inf
    is_down: bool = False  # so that it begins its step again, with its old model


def build_topology(name: str, graph: str) -> Topology:
    if issubclass(class_of(name), HubMethod):
        return shipped("star", NODES)
    return one_way_ring(NODES) if graph == "one-way" else shipped(graph, NODES)


def choose_step_s(name: str) -> int:
    """Return the seconds of a step, to which the rate is proportional.

    `max_slowdown` counts steps, so a pause must last many of them for the methods that have it.
    """
    return 1 if name in ASYNCHRONOUS and name not in STREAMING_METHODS else 2


def measure_errors(case: str, pauses: Pauses, **options: Any) -> tuple[Matrix, Matrix]:
    """Return the share of the way that the worst of the others has left at each second, and the averaged model."""
    name = case.split()[0]
    step_s = choose_step_s(name)
    algorithm = class_of(name)(local=sgd(0.03 * step_s), **OPTIONS.get(name, {}) | FURTHER.get(case, {}) | options)
    has_hub = isinstance(algorithm, HubMethod)
    problem = Quadratics.isotropic(NODES, 1.0)
    # Nodes that do not mix end far apart; the optimum is 0 with and without any of the nodes that pause.
    problem.b[:] = 0.0
    if pauses.graph != "one-way":  # where the node behind the paused one hears nobody
        problem.b[1], problem.b[2] = 0.35, -0.35
    intervals = Intervals(pauses.bounds_s)
    slowdowns = {node: [Slowdowns(intervals, pauses.slowdown)] for node in pauses.nodes if not pauses.is_down}
    outages = {node: [Outages(intervals)] for node in pauses.nodes if pauses.is_down}
    seconds = [step_s * (1 + 0.01 * node) for node in range(NODES)]
    time = VirtualTime(seconds, lambda i, j: SimulatedLink(0.01), slowdowns=slowdowns, outages=outages)
    topology, starts = build_topology(name, pauses.graph), np.ones((NODES, DIMENSION))
    run, _ = play_freely(algorithm, topology, problem.answers(), starts, time, duration_s=DURATION_S)
    by_second = [
        [*(models[step][0] for step in np.searchsorted(ends_s, range(DURATION_S))), final[0]]
        for models, ends_s, final in zip(run.models, run.seconds, run.final, strict=True)
    ]
    offsets = np.array(by_second, dtype=float)
    others = [HUB] if has_hub else [node for node in range(NODES) if node not in pauses.nodes]
    return abs(offsets[others]).max(0), abs(offsets[HUB] if has_hub else offsets.mean(0))


def measure_setback(errors: Matrix) -> float:
    return float((errors - np.minimum.accumulate(errors)).max())
