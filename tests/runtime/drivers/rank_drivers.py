"""Drivers of ranks on small graphs."""

from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any

import networkx as nx
import pytest
import torch
from torch import Tensor

from decentral.errors import LostNeighborError
from decentral.interface.peer import LossAndGradient
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World
from decentral.topology.topology import Topology
from tests.algorithms.contract.stepped_rank import build_rank

LOSS = torch.zeros(())
PATIENCE_S = 60.0  # of ranks that ought not to wait: a test that comes near it has failed
GRAPHS = {
    "pair": nx.path_graph(2),
    "path": nx.path_graph(4),
    "star": nx.star_graph(3),
    "ring": nx.cycle_graph(4),
    "complete": nx.complete_graph(3),
}


def gradient(at: Tensor) -> LossAndGradient:
    return LossAndGradient(at.sum(), torch.ones_like(at))


def patient(world: World, timeout_s: float) -> World:
    asked = world.transport.model_copy(update={"timeout_s": timeout_s, "connect_timeout_s": PATIENCE_S})
    return replace(world, transport=asked)


def surviving(world: World) -> World:
    return replace(world, transport=world.transport.model_copy(update={"survive": True}))


def rank_driver(world: World, graph: nx.Graph, timeout_s: float = PATIENCE_S) -> RankDriver:
    topology = Topology.static("test", graph, "metropolis")
    return build_rank(patient(world, timeout_s), topology, gradient, run=1, epoch=0)


def advance(driver: Driver, step: Coroutine[Any, Any, Tensor], round: int = 0) -> Tensor:
    (node,) = driver.hosted_nodes
    return driver.advance({node: step}, round)[node]


def lost(work: Callable[[], object]) -> str:
    with pytest.raises(LostNeighborError) as caught:
        work()
    return str(caught.value)
