"""Builds the kind of `Node` that a driver needs."""

from torch import Tensor

from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Peer
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.node import Node


def build_node(algorithm: Algorithm, x: Tensor, peer: Peer, driver: Driver) -> Node:
    """Return a node that trains `x: (d,)` in place; a `SurvivingNode` if the driver goes on without failed nodes."""
    if peer.node not in driver.lost_neighbors:
        return Node(algorithm, x, peer, driver)
    from decentral.runtime.survival.node import SurvivingNode

    return SurvivingNode(algorithm, x, peer, driver)
