"""Short probes of the links between ranks: whether two reach each other, their round trip and their rate."""

import json
import socket
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import combinations
from math import nan
from time import perf_counter
from typing import Any

import networkx as nx
import numpy as np
import torch
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.errors import LostNeighborError
from decentral.runtime.launch.world import World
from decentral.runtime.transport.authentication import authenticate_group
from decentral.runtime.transport.media.gloo import create_gloo_group, describe_error
from decentral.topology.auto.planner import Links
from decentral.topology.edge_coloring import split_into_matchings

ALL_PAIRS = 12
"""Up to so many hosts, each pair is measured; of more, each host with those 1, 2, 4, ... further."""
ANSWER_S, _CONNECT_S = 20.0, 3.0
_FIRST_BYTES, _GROWTH, _PINGS = 1 << 14, 16, 5


def choose_pairs(hosts: int) -> list[tuple[int, int]]:
    """Return the pairs to measure."""
    if hosts <= ALL_PAIRS:
        return list(combinations(range(hosts), 2))
    steps = [1 << power for power in range(hosts.bit_length()) if 1 << power < hosts]
    return [(host, (host + step) % hosts) for host in range(hosts) for step in steps]


def connect_both_ways(world: World, store: Store, own: int) -> list[str]:
    """Let both ends of a link connect to each other's address, and return what failed."""
    host = world.address or "127.0.0.1"
    with socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET) as server:
        store.set(f"address/{own}", f"{host} {server.getsockname()[1]}")
        host, port = store.get(f"address/{1 - own}").decode().split()
        try:
            socket.create_connection((host, int(port)), _CONNECT_S).close()
            problem = ""
        except OSError as error:
            problem = f"{socket.gethostname()} does not reach {host} ({error.strerror or error})"
        store.set(f"problem/{own}", problem)
        found = [store.get(f"problem/{end}").decode() for end in (0, 1)]
    return [problem for problem in found if problem]


class Probe:
    """One end of a link: end 0 sends, measures and ends each measurement, and end 1 sends all back.

    Args:
        most_bytes: of a message.

    Raises:
        RuntimeError: the other end did not answer; also in the methods.
    """

    def __init__(self, world: World, store: Store, own: int, most_bytes: int, timeout_s: float = ANSWER_S) -> None:
        self._group = authenticate_group(create_gloo_group(store, own, 2, world.device, timeout_s), store)
        self._own, self._buffer = own, torch.empty(most_bytes // 8, dtype=torch.int64)  # begins with the size
        self.round_trip_s = self._echo() if own else self._end(min(self._time_trip(8) for _ in range(_PINGS)))

    def measure_rate(self, seconds: float) -> float:
        """Return the bits per second, from messages that grow until one takes some seconds there and back."""
        if self._own:
            return self._echo()
        size = _FIRST_BYTES
        self._time_trip(8)  # the other end may still measure another link
        while (spent_s := max(self._time_trip(size) - self.round_trip_s, 1e-6)) < seconds / 2:
            if size == self._buffer.nbytes:
                break
            size = min(int(size * min(_GROWTH, seconds / spent_s)) // 8 * 8, self._buffer.nbytes)
        return self._end(16 * size / spent_s)

    def _time_trip(self, size: int) -> float:
        self._buffer[: size // 8] = size
        began, answer = perf_counter(), self._group.recv([torch.empty_like(self._buffer[: size // 8])], 1, 0)
        self._group.send([self._buffer[: size // 8]], 1, 0).wait()
        answer.wait()
        return perf_counter() - began

    def _end(self, result: float) -> float:
        self._group.send([torch.zeros(1, dtype=torch.int64)], 1, 0).wait()
        return result

    def _echo(self) -> float:
        arrival = self._group.recv([self._buffer], 0, 0)  # a shorter message fits too
        while arrival.wait() and (size := int(self._buffer[0])):
            answer = self._buffer[: size // 8].clone()
            arrival = self._group.recv([self._buffer], 0, 0)  # now, or the next message would wait for this notice
            self._group.send([answer], 0, 0).wait()
        return nan


def probe_links(world: World, key: str, graph: nx.Graph | None) -> Links | None:
    """Measure some pairs of those that may talk; all ranks call this together, and rank 0 gets the links.

    Raises:
        LostNeighborError: a rank did not answer in time.
    """
    starting = world.transport.list_starting_nodes(world.size)
    pairs = _select_pairs(starting, graph)
    store = world.open_store(f"{key}/probes")
    try:
        store.set(f"found/{world.rank}", json.dumps(_probe_own_links(world, store, pairs)))
        if world.rank != 0:
            return None
        found = [link for rank in starting for link in json.loads(store.get(f"found/{rank}"))]
    except RuntimeError as error:
        raise LostNeighborError(f"node {world.rank} could not probe its links: {describe_error(error)}") from error
    # If some pairs cannot connect and no graph says which, those that were not tried may fail as well.
    may_fail = graph is None and any(not rate for *_, rate, _ in found)
    rates, latencies = np.full((world.size,) * 2, 0.0 if may_fail else nan), np.zeros((world.size,) * 2)
    rates[world.transport.vacant] = rates[:, world.transport.vacant] = nan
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


def _probe_own_links(world: World, store: Store, pairs: nx.Graph) -> list[tuple[int, int, float, float]]:
    """Connect all links at once, and then measure one at a time; return those to later ranks."""
    rank, timeout_s = world.rank, world.transport.connect_timeout_s

    def connect(other: int) -> Probe | None:
        own: Any = PrefixStore(f"{min(rank, other)}-{max(rank, other)}", store.clone())  # type: ignore[attr-defined]
        is_blocked = connect_both_ways(world, own, int(rank > other))
        return None if is_blocked else Probe(world, own, int(rank > other), 1 << 22, timeout_s)

    edges: Collection[tuple[int, int]] = [edge for matching in split_into_matchings(pairs) for edge in matching]
    others = [sum(edge) - rank for edge in edges if rank in edge]
    with ThreadPoolExecutor(len(others) or 1) as pool:
        probes = dict(zip(others, pool.map(connect, others), strict=True))
    found = {j: (probe.measure_rate(0.3), probe.round_trip_s) if probe else (0.0, 0.0) for j, probe in probes.items()}
    return [(rank, other, *link) for other, link in found.items() if rank < other]
