"""Methods with a hub, their graph and their delays."""

from functools import cache
from typing import Any

import numpy as np

from decentral.algorithms import HUB_METHODS
from decentral.algorithms.hub.hub_method import HubMethod
from decentral.topology.topology import Topology
from tests.algorithms.contract.free_runs import Steps
from tests.algorithms.contract.oracle import Matrix
from tests.algorithms.contract.problems import DIMENSION, shipped
from tests.algorithms.contract.runs import sgd

LR, DECAY = 0.03, 0.1


def method(name: str, lr: float = LR, **options: Any) -> HubMethod:
    rate = options.pop("sgd", {})
    return HUB_METHODS[name](local=sgd(lr, **rate), **options)


@cache
def star(others: int) -> Topology:
    return shipped("star", others + 1)


def common_start(others: int) -> Matrix:
    return np.repeat(np.random.default_rng(1).standard_normal((1, DIMENSION)), others + 1, axis=0)


def delays(run: Steps) -> list[int]:
    """The histogram of delays at the hub."""
    return run.algorithm.staleness(run.states[0])


EVERYONE: dict[str, dict[str, Any]] = {
    "async-sgd": {"rule": "koloskova"},
    "async-sgd bounded": {"max_delay": 5},
    "async-sgd random": {"assign": "random", "concurrency": 7, "wait_for": 3},
    "async-sgd shuffled bounded": {"assign": "shuffled", "max_delay": 5},
    "ringmaster": {"drop_after": 2},
    "dc-asgd": {"adaptive": True},
    "fedasync": {"every": 2, "proximal": 0.5},
    "fedbuff": {"every": 2, "buffer": 3, "max_delay": 2},
    "fedbuff random": {"every": 1, "buffer": 4, "assign": "random", "wait_for": 2},
    "fedfix": {"every": 2, "every_s": 1.7},
    "fedfix shuffled": {"every": 1, "every_s": 0.4, "assign": "shuffled"},
}
