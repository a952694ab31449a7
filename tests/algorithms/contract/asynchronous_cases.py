"""Asynchronous methods with their settings, and orders of events for them."""

import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
from hypothesis import HealthCheck, settings
from scipy.sparse import csr_array

from decentral.algorithms import ASYNCHRONOUS_METHODS
from decentral.algorithms.asynchronous.asynchronous_method import AsynchronousMethod
from decentral.runtime.simulator import SimulatedLink, VirtualTime
from decentral.seeding import build_generator
from decentral.topology.influence_weights import compute_influence_weights
from decentral.topology.mixing import MixingMatrix
from decentral.topology.schedule import CyclicSchedule
from decentral.topology.topology import Topology
from tests.algorithms.contract.oracle import Matrix
from tests.algorithms.contract.problems import DIMENSION, LOLLIPOP, graph, pushing
from tests.algorithms.contract.runs import sgd
from tests.topology.topologies import named

MOMENTUM = {"momentum": 0.5, "weight_decay": 0.1}


def method(name: str, lr: float = 0.05, **options: Any) -> AsynchronousMethod:
    momentum = options.pop("momentum", {})
    return ASYNCHRONOUS_METHODS[name](local=sgd(lr, **momentum), **options)


def common_start(nodes: int) -> Matrix:
    return np.repeat(np.random.default_rng(1).standard_normal((1, DIMENSION)), nodes, axis=0)


def matchings() -> Topology:
    """A ring of eight whose nodes pair off, in one way in even turns and in the other in odd ones."""
    return named("ring", 8, schedule="matchings")


def by_influence(topology: Topology) -> Topology:
    """The same links with weights for nodes that count alike."""
    rows = np.zeros((topology.nodes, topology.nodes))
    for node, weights in enumerate(compute_influence_weights(topology, ())):
        rows[node, list(weights)] = list(weights.values())
    return replace(topology, schedule=CyclicSchedule((MixingMatrix(csr_array(rows)),)))


SIBLINGS: dict[str, tuple[str, dict[str, Any], str, dict[str, Any], Callable[[], Topology]]] = {
    "swift": ("swift", {}, "dsgd", {"order": "adapt-while-communicate"}, lambda: named("ring", 5)),
    "swift on unequal degrees": ("swift", {}, "dsgd", {"order": "adapt-while-communicate"}, lambda: graph("tree-7")),
    "swift every 3": (
        "swift",
        {"every": 3},
        "dsgd",
        {"order": "adapt-while-communicate", "every": 3},
        lambda: named("ring", 4),
    ),
    "swift by influence": (
        "swift",
        {"weights": "ccs"},
        "dsgd",
        {"order": "adapt-while-communicate"},
        lambda: by_influence(graph(LOLLIPOP)),
    ),
    "swift without memory": ("swift", {"memory": False}, "delayed-dsgd", {"delay": 0}, lambda: named("ring", 4)),
    "ad-psgd": ("ad-psgd", {}, "dsgd", {"order": "adapt-while-communicate"}, matchings),
    "ad-psgd of two": (
        "ad-psgd",
        {"max_delay": 0},
        "dsgd",
        {"order": "adapt-while-communicate"},
        lambda: graph("path-2"),
    ),
    "async-gradient-push": ("async-gradient-push", {}, "sgp", {}, lambda: named("ring", 4)),
    "async-gradient-push on unequal sums": (
        "async-gradient-push",
        {"weigh": False},
        "sgp",
        {},
        lambda: pushing(graph("tree-7"))[0],
    ),
}


def uneven(seed: int, nodes: int, *, loss: float = 0.0, slow: int | None = None, spread: float = 1.0) -> VirtualTime:
    """Times drawn at random, of gradients and, in a wide range, of links."""
    random = build_generator(seed, -1, "uneven")
    latency_s = random.exponential(0.7, (nodes, nodes)) * (random.random((nodes, nodes)) < 0.7)
    rates = 10 ** random.uniform(1.5, 5, (nodes, nodes))
    seconds = [10.0 if node == slow else 1.0 for node in range(nodes)]

    def factors(node: int) -> Any:
        own = build_generator(seed, node, "factors")
        while True:
            yield float(np.exp(spread * own.standard_normal()))

    return VirtualTime(
        seconds,
        lambda i, j: SimulatedLink(float(latency_s[i, j]), float(rates[i, j]), loss, 2 * float(latency_s[i, j]) + 0.5),
        factors={node: factors(node) for node in range(nodes)},
        loss_generator=lambda i, j: build_generator(seed, i, f"losses to {j}"),
    )


CONSERVING: dict[str, dict[str, Any]] = {
    "ad-psgd": {},
    "ad-psgd max_delay": {"max_delay": 2},
    "async-gradient-push": {},
    "async-gradient-push max_delay": {"max_delay": 1},
}


def check_each_is_taken_once(text: str) -> None:
    """Of each link, what is taken comes in the order of the sender's steps, and never the same twice."""
    newest: dict[tuple[int, int], int] = {}
    for line in map(json.loads, text.splitlines()):
        for sender, step in line.get("pushes", {}).items():
            edge = int(sender), line["node"]
            assert step == -1 or step > newest.get(edge, -1)
            newest[edge] = step


def orders(examples: int) -> settings:
    return settings(max_examples=examples, deadline=None, suppress_health_check=[HealthCheck.too_slow])
