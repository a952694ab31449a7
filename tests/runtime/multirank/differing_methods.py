"""Why a method's models may depend on the number of a node's ranks."""

from decentral.algorithms.compressed.power_gossip import PowerGossip
from decentral.algorithms.gossip.sparta import Sparta
from decentral.interface.algorithm import Algorithm


def find_reason_to_differ(method: Algorithm) -> str:
    """Say why a method does not give the numbers of nodes of one rank; empty if it does."""
    if method.is_asynchronous:
        return "its results depend on the ranks' pace"
    compression = getattr(method, "compression", "none")
    if getattr(compression, "name", compression) != "none" or isinstance(method, Sparta | PowerGossip):
        return "it compresses each share alone"
    return ""
