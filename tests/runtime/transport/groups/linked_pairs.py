"""Link the members of a group."""

from dataclasses import replace
from typing import Any

import networkx as nx

from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World
from tests.runtime.drivers.rank_drivers import rank_driver


def link(world: World, graph: nx.Graph) -> RankDriver:
    driver: Any = rank_driver(replace(world, one_machine=False, notify=lambda _: None), graph)
    found: RankDriver = driver.driver
    return found
