"""Paces the ranks of an emulated network whose only links are the edges of a graph, by the simulator's own routing.

A frame still crosses the machine directly. Its sender reserves all edges and uplinks of the path that it would take.
"""

import fcntl
import mmap
import os
from array import array
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from itertools import chain
from threading import Lock
from time import monotonic, sleep

from decentral.config.networks import LinkTable
from decentral.runtime.emulation.paced_links import PACKET_BYTES, Pacer
from decentral.runtime.simulator.graph_links import GraphLinks, compute_multicast_s, fit_routes
from decentral.runtime.simulator.lines import SimulatedLine
from decentral.runtime.simulator.tcp_headers import PAYLOAD_SHARE
from decentral.topology.routing import GraphNetwork, Segment
from decentral.topology.trees.routes import Routes

_INTERVALS = 64
_LINE_NUMBERS = 1 + 2 * _INTERVALS
_PATIENCE_S = 0.1  # for the lock, which a process that was stopped may hold for ever


class SharedLine(SimulatedLine):
    """A line whose busy intervals are in shared memory, as far as they have not passed.

    Args:
        shared: `_LINE_NUMBERS` floats: how many intervals there are, and then the beginning and end of each.
    """

    def __init__(self, bytes_s: float, shared: "memoryview[float]") -> None:
        super().__init__(bytes_s)
        self._shared = shared

    def carry(self, nbytes: float, at_s: float) -> float:
        shared = self._shared
        now_s = min(monotonic(), at_s)
        places = range(1, 2 * int(shared[0]), 2)
        self.busy = [(shared[at], shared[at + 1]) for at in places if shared[at + 1] > now_s]
        until_s = super().carry(nbytes, at_s)
        kept = self.busy[-_INTERVALS:]
        shared[: 1 + 2 * len(kept)] = array("d", [len(kept), *chain.from_iterable(kept)])
        return until_s


class SharedLines:
    """A number of lines in a file, which is empty at first and which each rank has opened for itself."""

    def __init__(self, file: int, count: int) -> None:
        self._file = file
        size = 8 * _LINE_NUMBERS * max(count, 1)
        os.ftruncate(self._file, size)
        self._numbers = memoryview(mmap.mmap(self._file, size)).cast("d")
        self._thread_lock = Lock()

    def assign(self, segments: Mapping[Segment, float]) -> dict[Segment, SharedLine]:
        """Return a line for each segment, given their bytes per second in the same order at all ranks."""
        starts = range(0, len(self._numbers), _LINE_NUMBERS)
        return {
            key: SharedLine(rate, self._numbers[start : start + _LINE_NUMBERS])
            for (key, rate), start in zip(segments.items(), starts, strict=False)
        }

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Keep other threads and ranks from the lines within the context."""
        deadline_s = monotonic() + _PATIENCE_S
        with self._thread_lock:
            while monotonic() < deadline_s:
                with suppress(BlockingIOError):
                    fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                sleep(1e-4)
            try:
                yield
            finally:
                fcntl.flock(self._file, fcntl.LOCK_UN)


class GraphPacer(Pacer):
    """The pacer of one node of a graph that is the network.

    Args:
        file: descriptor of a file that all ranks have opened, as in `SharedLines`.
    """

    def __init__(self, node: int, table: LinkTable, file: int) -> None:
        super().__init__(node, table)
        self._network = GraphNetwork.of_table(table)
        self._lines = SharedLines(file, len(self._network.segments))
        self.begin_run(has_server=False)

    def begin_run(self, *, has_server: bool) -> None:
        network = self._network.place_server() if has_server else self._network
        self._links = GraphLinks(network, self._lines.assign(network.segments))
        self._measure_path = cache(lambda receiver: network.measure_path(network.find_path(self.node, receiver)))

    def fit_routes(self, routes: Routes, nbytes: float) -> Routes:
        return fit_routes(self._network, routes, nbytes)

    def reserve_sum(self, members: Sequence[int], nbytes: int, *, is_spread: bool = False) -> float:  # noqa: ARG002
        if not self._is_on:
            return 0.0
        planned = self._links.plan_all_reduce(members, nbytes / PAYLOAD_SHARE)  # not within the lock: it may take long
        with self._lines.lock():
            return self._links.reserve_sum(planned, monotonic(), share=1 / len(members))

    def compute_gather_s(self, members: Sequence[int], nbytes: int) -> float:
        return self._compute_multicast_s(members, members, nbytes)

    def compute_broadcast_s(self, members: Sequence[int], nbytes: int) -> float:
        return self._compute_multicast_s(members[:1], members, nbytes)

    def _compute_multicast_s(self, sources: Sequence[int], members: Sequence[int], nbytes: int) -> float:
        if not self._is_on:
            return 0.0
        return compute_multicast_s(self._links.network, tuple(sources), tuple(members), nbytes / PAYLOAD_SHARE)

    def reserve_departure(self, receiver: int, nbytes: int) -> tuple[float, float]:
        """Reserve the whole path of a frame; return when its last byte leaves, and when that arrives."""
        if not self._is_on:
            return 0.0, 0.0
        with self._lines.lock():
            now_s = monotonic()
            begin_s = max(now_s, self._free_s[receiver])
            sent_s, arrival_s = self._links.carry(self.node, receiver, nbytes / PAYLOAD_SHARE, begin_s)
            self._free_s[receiver] = sent_s
        if nbytes > PACKET_BYTES:
            return sent_s, arrival_s
        latency_s, bytes_s = self._measure_path(receiver)
        sent_s = now_s + nbytes / PAYLOAD_SHARE / bytes_s
        return sent_s, sent_s + latency_s

    def reserve_arrival(self, nbytes: int, due_s: float) -> float:  # noqa: ARG002
        """Return `due_s`, the frame's arrival: its sender has reserved this node's uplink too."""
        return due_s
