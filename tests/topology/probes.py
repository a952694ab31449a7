"""Made-up probes of links between sites."""

from math import nan

import numpy as np

from decentral.runtime.transport.probes import choose_pairs
from decentral.topology.auto.planner import Links


def probe_sites(nodes: int, sites: int) -> Links:
    """Return what the probes of a large job find, whose ranks are numbered site by site."""
    rates = np.full((nodes, nodes), nan)
    for i, j in choose_pairs(nodes):
        rates[i, j] = rates[j, i] = 1e9 if i * sites // nodes == j * sites // nodes else 2e7
    return Links(rates, np.zeros_like(rates), "probes")
