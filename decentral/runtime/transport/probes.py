"""Measures the round trip time and the bandwidth of a link, and chooses which pairs of ranks to measure."""

from collections.abc import Callable, Sequence
from itertools import combinations
from math import nan
from time import perf_counter
from typing import Protocol

import networkx as nx
import torch

from decentral.topology.edge_coloring import split_into_matchings

ALL_PAIRS = 12
"""Up to this number of hosts, every pair of hosts is measured."""
_FIRST_BYTES = 1 << 14
_GROWTH = 16  # largest factor between the sizes of two successive messages
_PINGS = 5
_PING_BYTES = 8
_MAX_BYTES = 1 << 22
_PROBING_S = 0.3


class ProbedLink(Protocol):
    """What a probe uses of a `Link`."""

    def start_exchange(
        self, outgoing: torch.Tensor | None, incoming: int, overlapped: bool
    ) -> Callable[[float], torch.Tensor | None]: ...

    def release(self, frame: torch.Tensor) -> None: ...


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

    def __init__(self, link: ProbedLink, end: int, max_bytes: int, timeout_s: float) -> None:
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


def measure_link(link: ProbedLink, end: int, timeout_s: float) -> tuple[float, float]:
    """Return a link's bits per second and the seconds of its round trip; both ends call this, and end 1 gets NaN."""
    probe = Probe(link, end, _MAX_BYTES, timeout_s)
    round_trip_s = probe.measure_round_trip()
    return probe.measure_rate(_PROBING_S, round_trip_s), round_trip_s


def select_pairs(ranks: Sequence[int], graph: nx.Graph | None) -> nx.Graph:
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


def list_partners(pairs: nx.Graph, rank: int) -> list[int]:
    """Return a rank's neighbors among some pairs, in an order in which both ends of a link are ready together."""
    edges = [edge for matching in split_into_matchings(pairs) for edge in matching if rank in edge]
    return [j if i == rank else i for i, j in edges]
