"""Measure the links between ranks: whether two ranks reach each other, their round trip time and their rate.

With `topology: auto`, `stream_plans.py` calls `probe_links` before it makes a new plan, unless the links are given or
emulated, or all ranks are on one machine. `decentral doctor` uses `choose_pairs` and `Probe` for its own links.
"""

import json
import logging
from collections.abc import Sequence
from contextlib import closing
from itertools import combinations
from math import inf, nan
from time import perf_counter
from typing import NamedTuple

import networkx as nx
import numpy as np
import torch

from decentral.errors import LostNeighborError
from decentral.runtime.events import log_event
from decentral.runtime.launch.world import World
from decentral.runtime.transport.links import BrokenLinkError, Link
from decentral.runtime.transport.media.gloo import describe_error
from decentral.runtime.transport.media.tcp import TcpLink
from decentral.runtime.transport.tcp.pairing import Pairing
from decentral.runtime.transport.tcp.sealed_stream import StreamEnd
from decentral.topology.auto.planner import Links
from decentral.topology.edge_coloring import split_into_matchings

ALL_PAIRS = 12
"""Up to this number of hosts, every pair of hosts is measured."""
DIALING_S = 6.0
"""Seconds after which two ranks count as unable to reach each other."""
_FIRST_BYTES = 1 << 14
_GROWTH = 16  # largest factor between the sizes of two successive messages
_PINGS = 5
_PING_BYTES = 8
_MAX_BYTES = 1 << 22


class _Measurement(NamedTuple):
    """The result for one pair of ranks. Both numbers are 0 if the two cannot connect."""

    lower_rank: int
    higher_rank: int
    rate_bit_s: float
    round_trip_s: float


def choose_pairs(hosts: int) -> list[tuple[int, int]]:
    """Return the pairs to measure: all pairs of a few hosts, else each host with those 1, 2, 4, ... further."""
    if hosts <= ALL_PAIRS:
        return list(combinations(range(hosts), 2))
    steps = [1 << power for power in range(hosts.bit_length()) if 1 << power < hosts]
    return [(host, (host + step) % hosts) for host in range(hosts) for step in steps]


class Probe:
    """Measures a link from one of its two ends. Both ends must call the same methods in the same order.

    End 0 sends messages and times them, and end 1 sends each message back. A ping is a short message that announces the
    size of the next message; a size of 0 ends the measurement.

    Args:
        end: which end of the link this is, 0 or 1.
        max_bytes: size of the largest message.
        timeout_s: how long to wait for each message.

    Raises:
        BrokenLinkError: in any method, if the other end does not answer.
    """

    def __init__(self, link: Link, end: int, max_bytes: int, timeout_s: float) -> None:
        self._link = link
        self._end = end
        self._max_bytes = max_bytes
        self._timeout_s = timeout_s

    def measure_round_trip(self) -> float:
        """Return the round trip time in seconds, as the shortest of a few pings. End 1 returns NaN."""
        if self._end == 1:
            return self._echo()
        round_trip_s = min(self._ping(_PING_BYTES) for _ in range(_PINGS))
        self._ping(0)
        return round_trip_s

    def measure_rate(self, seconds: float, round_trip_s: float) -> float:
        """Return the link's rate in bits per second. End 1 returns NaN.

        Args:
            seconds: messages grow until one takes about this long there and back, or has `max_bytes`.
            round_trip_s: the result of `measure_round_trip`, which is subtracted from each time.
        """
        if self._end == 1:
            return self._echo()
        size = _FIRST_BYTES
        while True:
            self._ping(size)
            spent_s = max(self._time_trip(torch.zeros(size, dtype=torch.uint8, device="cpu")) - round_trip_s, 1e-6)
            if spent_s >= seconds / 2 or size == self._max_bytes:
                break
            size = min(int(size * min(_GROWTH, seconds / spent_s)), self._max_bytes)
        self._ping(0)
        return 16 * size / spent_s  # 8 bits a byte, there and back

    def _ping(self, next_bytes: int) -> float:
        return self._time_trip(torch.tensor([next_bytes], device="cpu").view(torch.uint8))

    def _time_trip(self, message: torch.Tensor) -> float:
        """Send a message, and return the seconds until it has come back."""
        began = perf_counter()
        finish_sending = self._link.start_exchange(message, 0, False)
        finish_receiving = self._link.start_exchange(None, len(message), False)
        finish_sending(self._timeout_s)
        answer = finish_receiving(self._timeout_s)
        assert answer is not None
        self._link.release(answer)
        return perf_counter() - began

    def _echo(self) -> float:
        """Send every message back, until a ping announces the size 0."""
        while size := int(self._send_back(_PING_BYTES).view(torch.int64)):
            if size > _PING_BYTES:  # otherwise the next message is a further ping, which the loop's condition handles
                self._send_back(size)
        return nan

    def _send_back(self, size: int) -> torch.Tensor:
        """Receive a message of `size` bytes and send it back. Return its first bytes: in a ping, the next size."""
        message = self._link.start_exchange(None, size, False)(self._timeout_s)
        assert message is not None
        self._link.start_exchange(message, 0, False)(self._timeout_s)
        head = message[:_PING_BYTES].clone()
        self._link.release(message)
        return head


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
    pairs = _select_pairs(starting, graph)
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


def _select_pairs(ranks: Sequence[int], graph: nx.Graph | None) -> nx.Graph:
    """Return the pairs to measure, as the edges of a graph.

    Without `graph` these are the pairs of `choose_pairs`. With it they are its edges, except that an edge between two
    nodes of high degree is measured only if `choose_pairs` has it too.
    """
    sample = nx.Graph((ranks[i], ranks[j]) for i, j in choose_pairs(len(ranks)))
    pairs = nx.empty_graph(max(ranks) + 1)
    if graph is None:
        return nx.compose(pairs, sample)
    has_low_degree = {node: degree <= 2 * ALL_PAIRS for node, degree in graph.degree}
    edges = sorted(graph.subgraph(ranks).edges)
    for i, j in edges:
        if i != j and (has_low_degree[i] or has_low_degree[j] or sample.has_edge(i, j)):
            pairs.add_edge(i, j)
    return pairs


def _probe_own_links(world: World, key: str, pairs: nx.Graph) -> list[_Measurement]:
    """Connect this rank's links all at once, then measure them one at a time.

    Only the lower rank of a pair times the messages, so the result has only this rank's links to higher ranks.
    """
    rank = world.rank
    timeout_s = world.transport.connect_timeout_s
    # All ranks go through the matchings in the same order, so that both ends of a link are ready at the same time.
    edges = [edge for matching in split_into_matchings(pairs) for edge in matching if rank in edge]
    others = [j if i == rank else i for i, j in edges]
    pairing = Pairing(rank, world.port, world.open_store(f"{key}/pairs"), timeout_s, DIALING_S)
    measurements = []
    for other, outcome in pairing.connect(others).items():
        rate = round_trip_s = 0.0
        if isinstance(outcome, StreamEnd):
            with closing(TcpLink(outcome)) as link:
                probe = Probe(link, 1 if rank > other else 0, _MAX_BYTES, timeout_s)
                round_trip_s = probe.measure_round_trip()
                rate = probe.measure_rate(0.3, round_trip_s)
        elif isinstance(outcome, TimeoutError):
            raise outcome
        else:
            log_event(logging.WARNING, "not_linked", f"the plan does without a link: {outcome}", node=rank)
        if rank < other:
            measurements.append(_Measurement(rank, other, rate, round_trip_s))
    return measurements
