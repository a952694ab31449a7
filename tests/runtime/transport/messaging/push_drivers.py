"""Run a function on drivers that push."""

from collections.abc import Callable
from typing import TypeVar

import networkx as nx

from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.runtime.drivers.rank_drivers import PATIENCE_S, rank_driver

T = TypeVar("T")


def on_drivers(nodes: int, work: Callable[[RankDriver, int], T], wire: str, timeout_s: float = PATIENCE_S) -> list[T]:
    """`work(driver, rank)` on each rank of a complete graph; who fails says farewell too, so that nobody waits."""

    def run(world: World) -> T:
        driver = rank_driver(world, nx.complete_graph(nodes), timeout_s=timeout_s)
        try:
            return work(driver, world.rank)
        except BaseException:
            driver._failed = True
            raise
        finally:
            driver.close()

    return on_ranks(nodes, run, wire=wire)
