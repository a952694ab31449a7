"""Short probes of the links between ranks: whether two reach each other, their round trip and their rate."""

import json
import logging
from collections.abc import Sequence
from contextlib import closing
from itertools import combinations
from math import inf, nan
from time import perf_counter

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
"""Up to so many hosts, each pair is measured; of more, each host with those 1, 2, 4, ... further."""
DIALING_S = 6.0
"""Seconds after which two ranks count as unable to reach each other."""
_FIRST_BYTES = 1 << 14
_GROWTH = 16
_PINGS = 5
_PING_BYTES = 8
_MOST_BYTES = 1 << 22


def choose_pairs(hosts: int) -> list[tuple[int, int]]:
    """Return the pairs to measure."""
    if hosts <= ALL_PAIRS:
        return list(combinations(range(hosts), 2))
    steps = [1 << power for power in range(hosts.bit_length()) if 1 << power < hosts]
    return [(host, (host + step) % hosts) for host in range(hosts) for step in steps]


class Probe:
    """One end of a link: end 0 sends, measures and ends each measurement, and end 1 sends all back.

    Each ping says how long the next message is; 0 ends a measurement.

    Args:
        most_bytes: of a message.

    Raises:
        BrokenLinkError: the other end did not answer; also in the methods.
    """

    def __init__(self, link: Link, own: int, most_bytes: int, timeout_s: float) -> None:
        self._link = link
        self._own = own
        self._most_bytes = most_bytes
        self._timeout_s = timeout_s

    def measure_round_trip(self) -> float:
        """Return the seconds of the quickest of some pings; NaN at end 1."""
        if self._own:
            return self._echo()
        round_trip_s = min(self._ping(_PING_BYTES) for _ in range(_PINGS))
        self._ping(0)
        return round_trip_s

    def measure_rate(self, seconds: float, round_trip_s: float) -> float:
        """Return the bits per second, from messages that grow until one takes some seconds there and back."""
        if self._own:
            return self._echo()
        size = _FIRST_BYTES
        while True:
            self._ping(size)
            spent_s = max(self._time_trip(torch.zeros(size, dtype=torch.uint8)) - round_trip_s, 1e-6)
            if spent_s >= seconds / 2 or size == self._most_bytes:
                break
            size = min(int(size * min(_GROWTH, seconds / spent_s)), self._most_bytes)
        self._ping(0)
        return 16 * size / spent_s

    def _ping(self, next_bytes: int) -> float:
        return self._time_trip(torch.tensor([next_bytes]).view(torch.uint8))

    def _time_trip(self, message: torch.Tensor) -> float:
        began = perf_counter()
        finish_sending = self._link.start_exchange(message, 0, False)
        finish_receiving = self._link.start_exchange(None, len(message), False)
        finish_sending(self._timeout_s)
        answer = finish_receiving(self._timeout_s)
        assert answer is not None
        self._link.release(answer)
        return perf_counter() - began

    def _echo(self) -> float:
        while size := int(self._send_back(_PING_BYTES).view(torch.int64)):
            if size > _PING_BYTES:
                self._send_back(size)
        return nan

    def _send_back(self, size: int) -> torch.Tensor:
        """Return the first bytes of the next message, once it is sent back."""
        message = self._link.start_exchange(None, size, False)(self._timeout_s)
        assert message is not None
        self._link.start_exchange(message, 0, False)(self._timeout_s)
        head = message[:_PING_BYTES].clone()
        self._link.release(message)
        return head


def probe_links(world: World, key: str, graph: nx.Graph | None) -> Links | None:
    """Measure some pairs of those that may talk; all ranks call this together, and rank 0 gets the links.

    Raises:
        LostNeighborError: a rank did not answer in time.
    """
    starting = world.transport.list_starting_nodes(world.size)
    pairs = _select_pairs(starting, graph)
    store = world.open_store(f"{key}/probes")
    try:
        store.set(f"found/{world.rank}", json.dumps(_probe_own_links(world, key, pairs)))
        if world.rank != 0:
            return None
        found = [link for rank in starting for link in json.loads(store.get(f"found/{rank}"))]
    except (BrokenLinkError, RuntimeError, TimeoutError) as error:
        raise LostNeighborError(f"node {world.rank} could not probe its links: {describe_error(error)}") from error
    # If some pairs cannot connect and no graph says which, those that were not tried may fail as well.
    may_fail = graph is None and any(not rate for *_, rate, _ in found)
    rates = np.full((world.size,) * 2, 0.0 if may_fail else nan)
    latencies = np.zeros((world.size,) * 2)
    # A vacant place counts as a host on the slowest link, so that it gets groups with the others, not a pair with one.
    vacant = world.transport.vacant
    rates[vacant] = rates[:, vacant] = min((rate for *_, rate, _ in found if rate), default=inf)
    latencies[vacant] = latencies[:, vacant] = max((round_trip_s for *_, round_trip_s in found), default=0.0) / 2
    for i, j, rate, round_trip_s in found:
        rates[i, j] = rates[j, i] = rate
        latencies[i, j] = latencies[j, i] = round_trip_s / 2
    return Links(rates, latencies, f"probes of {len(found)} links")


def _select_pairs(ranks: Sequence[int], graph: nx.Graph | None) -> nx.Graph:
    spread = nx.Graph((ranks[i], ranks[j]) for i, j in choose_pairs(len(ranks)))
    pairs = nx.empty_graph(max(ranks) + 1)
    if graph is None:
        return nx.compose(pairs, spread)
    is_sparse = {node: degree <= 2 * ALL_PAIRS for node, degree in graph.degree}
    edges = sorted(graph.subgraph(ranks).edges)
    pairs.add_edges_from((i, j) for i, j in edges if i != j and (is_sparse[i] or is_sparse[j] or spread.has_edge(i, j)))
    return pairs


def _probe_own_links(world: World, key: str, pairs: nx.Graph) -> list[tuple[int, int, float, float]]:
    """Connect all links at once, and then measure one at a time; return those to later ranks."""
    rank = world.rank
    timeout_s = world.transport.connect_timeout_s
    others = [sum(edge) - rank for matching in split_into_matchings(pairs) for edge in matching if rank in edge]
    pairing = Pairing(rank, world.port, world.open_store(f"{key}/pairs"), timeout_s, DIALING_S)
    found = []
    for other, outcome in pairing.connect(others).items():
        rate = round_trip_s = 0.0
        if isinstance(outcome, StreamEnd):
            with closing(TcpLink(outcome)) as link:
                probe = Probe(link, int(rank > other), _MOST_BYTES, timeout_s)
                round_trip_s = probe.measure_round_trip()
                rate = probe.measure_rate(0.3, round_trip_s)
        elif isinstance(outcome, TimeoutError):
            raise outcome
        else:
            log_event(logging.WARNING, "not_linked", f"the plan does without a link: {outcome}", node=rank)
        if rank < other:
            found.append((rank, other, rate, round_trip_s))
    return found
