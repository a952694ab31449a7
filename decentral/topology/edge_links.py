"""Reads the bandwidths and latencies that the edges of a graph carry as the attributes `rate` and `latency`."""

from math import inf
from typing import TYPE_CHECKING, Any

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from decentral.errors import ConfigError

if TYPE_CHECKING:
    from decentral.config.link_matrices import Quantity


def read_edge_links(graph: nx.Graph) -> tuple[NDArray[np.float64], NDArray[np.float64]] | None:
    """Return `(n, n)` bits per second and seconds one way; None if no edge has either. Other pairs have no limit.

    Raises:
        ConfigError: a value is invalid, or only some edges have a rate.
    """
    if not any({"rate", "latency"} & data.keys() for *_, data in graph.edges(data=True)):
        return None
    rates = np.full((len(graph), len(graph)), inf)
    latencies = np.zeros_like(rates)
    is_rated = any("rate" in data for *_, data in graph.edges(data=True))
    from decentral.config.link_matrices import LATENCIES, RATES

    for i, j, data in graph.edges(data=True):
        if is_rated and "rate" not in data:
            raise ConfigError(f"found no `rate` at the edge {i}-{j}; give one to all edges, or to none")
        rates[i, j] = rates[j, i] = _read_value(data.get("rate", inf), RATES, f"{i}-{j}")
        latencies[i, j] = latencies[j, i] = _read_value(data.get("latency", 0), LATENCIES, f"{i}-{j}")
    return rates, latencies


def _read_value(value: Any, quantity: "Quantity", edge: str) -> float:
    from decentral.config.link_matrices import read_matrix

    try:
        found = read_matrix([[None, value], [None, None]], quantity, 2)[0][1]
    except ConfigError:
        found = None
    if found is None:
        raise ConfigError(f"found {value!r} at the edge {edge}; required: {quantity.example}, or a number")
    return found
