"""Measure the links between ranks: whether two ranks reach each other, their round trip time and their rate.

With `topology: auto`, `stream_plans.py` calls `probe_links` before it makes a new plan, unless the links are given or
emulated, or all ranks are on one machine. `transport/probes.py` chooses the pairs, and measures each.
"""

import json
import logging
from collections.abc import Sequence
from contextlib import closing
from math import inf, nan
from typing import NamedTuple

import networkx as nx
import numpy as np

from decentral.errors import LostNeighborError
from decentral.runtime.events import log_event
from decentral.runtime.launch.world import World
from decentral.runtime.transport.link_errors import describe_error
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.media.tcp import TcpLink
from decentral.runtime.transport.probes import list_partners, measure_link, select_pairs
from decentral.runtime.transport.tcp.encrypted_stream import StreamEnd
from decentral.runtime.transport.tcp.pairing import Pairing
from decentral.topology.auto.planner import Links

DIALING_S = 6.0
"""Seconds after which two ranks count as unable to reach each other."""


class _Measurement(NamedTuple):
    """The result for one pair of ranks. Both numbers are 0 if the two cannot connect."""

    lower_rank: int
    higher_rank: int
    rate_bit_s: float
    round_trip_s: float


def probe_links(world: World, key: str, graph: nx.Graph | None) -> Links | None:
    """Measure the links between some pairs of ranks. All ranks call this together.

    Args:
        key: prefix of the keys in the store; each call needs its own.
        graph: the pairs that may be linked; None for all pairs.

    Returns:
        On rank 0 the rates and latencies of the links, and None on the other ranks.

    Raises:
        LostNeighborError: a rank did not answer in time.
    """
    starting = world.transport.list_starting_nodes(world.size)
    pairs = select_pairs(starting, graph)
    store = world.open_store(f"{key}/probes")
    try:
        store.set(f"found/{world.rank}", json.dumps(_probe_own_links(world, key, pairs)))
        if not world.is_first:
            return None
        measurements = [_Measurement(*values) for rank in starting for values in json.loads(store.get(f"found/{rank}"))]
    except (BrokenLinkError, RuntimeError, TimeoutError) as error:
        raise LostNeighborError(f"node {world.rank} could not probe its links: {describe_error(error)}") from error
    return _tabulate(measurements, world, has_graph=graph is not None)


def _tabulate(measurements: Sequence[_Measurement], world: World, *, has_graph: bool) -> Links:
    """Return the matrices of rates and latencies. A rate is 0 if a pair cannot connect, and NaN if it is unknown."""
    shape = (world.size, world.size)
    # If some pairs cannot connect and no graph says which, those that were not tried may fail as well.
    may_fail = not has_graph and any(link.rate_bit_s == 0 for link in measurements)
    rates = np.full(shape, 0.0 if may_fail else nan)
    latencies = np.zeros(shape)
    # A vacant node is not started with the job and may join later, so its links cannot be measured. They all count as
    # the slowest link that was measured, so that the plan puts the node in groups with others, not in a pair with one.
    vacant = world.transport.vacant
    lowest_rate = min((link.rate_bit_s for link in measurements if link.rate_bit_s), default=inf)
    longest_round_trip_s = max((link.round_trip_s for link in measurements), default=0.0)
    rates[vacant] = rates[:, vacant] = lowest_rate
    latencies[vacant] = latencies[:, vacant] = longest_round_trip_s / 2
    for i, j, rate, round_trip_s in measurements:
        rates[i, j] = rates[j, i] = rate
        latencies[i, j] = latencies[j, i] = round_trip_s / 2
    return Links(rates, latencies, f"probes of {len(measurements)} links")


def _probe_own_links(world: World, key: str, pairs: nx.Graph) -> list[_Measurement]:
    """Connect this rank's links all at once, then measure them one at a time.

    Only the lower rank of a pair times the messages, so the result has only this rank's links to higher ranks.
    """
    rank = world.rank
    timeout_s = world.transport.connect_timeout_s
    pairing = Pairing(rank, world.port, world.open_store(f"{key}/pairs"), timeout_s, DIALING_S)
    measurements = []
    for other, outcome in pairing.connect(list_partners(pairs, rank)).items():
        rate = round_trip_s = 0.0
        if isinstance(outcome, StreamEnd):
            with closing(TcpLink(outcome)) as link:
                rate, round_trip_s = measure_link(link, int(rank > other), timeout_s)
        elif isinstance(outcome, TimeoutError):
            raise outcome
        else:
            log_event(logging.WARNING, "not_linked", f"the plan omits a link: {outcome}", node=rank)
        if rank < other:
            measurements.append(_Measurement(rank, other, rate, round_trip_s))
    return measurements
