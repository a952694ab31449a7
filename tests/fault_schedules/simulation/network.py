"""The virtual time of a job, its hosts, and the network between them."""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from heapq import heappop, heappush
from itertools import count
from math import inf
from random import Random
from typing import Any, NamedTuple

import networkx as nx

from decentral.config import Transport
from decentral.runtime.coordination.barrier import LOOK_S
from tests.fault_schedules.simulation.hosts import Host
from tests.fault_schedules.simulation.links import Link, Packet
from tests.fault_schedules.simulation.observer import Observer
from tests.fault_schedules.simulation.threads import Thread


class Partition(NamedTuple):
    """A time in which nothing passes between the nodes of `side` and the others."""

    side: Collection[int]
    from_s: float
    until_s: float = inf

    def separates(self, node: int, other: int) -> bool:
        return (node in self.side) != (other in self.side)


class Network(Observer):
    """Runs events in the order of their times. A kind of schedule subclasses it, and is its own first observer.

    Args:
        delay_s: the longest time that anything takes between two hosts, unless a partition holds it up.

    Attributes:
        random: for a schedule's own draws, which notices and the store's entries do not disturb.
        origin_s: the time at which the methods' clocks show 0.
        shortest_pause_s: how long a pause of the product's code takes at least; more polls would only cost CPU time.
        offers: by the text of `offer_state`, the process that offers a state, and the state as bytes.
    """

    shortest_pause_s = LOOK_S + 0.001  # so that no rounding makes a barrier skip a look
    bridge_weights: Sequence[float] = ()

    def __init__(self, seed: int, graph: nx.Graph, transport: Transport, delay_s: float) -> None:
        self.graph = graph.to_directed()
        self.transport = transport
        self.starting = [node for node in graph if node not in transport.vacant]
        self.random = Random(f"times {seed}")
        self.now_s = 0.0
        self.origin_s = 0.0
        self.counts: Counter[str] = Counter()
        self.hosts: dict[int, Host] = {}
        self.partitions: list[Partition] = []
        self.observers: list[Observer] = [self]
        self.events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self.threads: list[Thread] = []
        self.offers: dict[str, tuple[Any, bytes]] = {}
        self._delay_s = delay_s
        self._delays = Random(f"delays {seed}")
        self._order = count()
        self._boots = count()

    def call_at(self, at_s: float, action: Callable[..., None], *arguments: Any) -> None:
        if at_s < inf:
            heappush(self.events, (max(at_s, self.now_s), next(self._order), action, arguments))

    def advance(self) -> None:
        """Run the next event."""
        self.now_s, _, action, arguments = heappop(self.events)
        action(*arguments)

    def advance_to(self, at_s: float) -> None:
        while self.events and self.events[0][0] <= at_s:
            self.advance()
        self.now_s = at_s

    def close(self) -> None:
        """Unwind all threads, whose stacks the garbage collector cannot free. Nothing is observed any more."""
        self.observers = []
        for thread in self.threads:
            thread.unwind()
        self.events.clear()

    def tell(self, hook: Callable[..., None], *arguments: Any) -> None:
        """Call a method of `Observer` at all observers."""
        for observer in self.observers:
            getattr(observer, hook.__name__)(*arguments)

    def boot(self, number: int) -> Host:
        self.hosts[number] = Host(self, number, next(self._boots))
        return self.hosts[number]

    def link_all(self, processes: Mapping[int, Any]) -> None:
        """Link the processes that start the job."""
        edges = self.graph.subgraph(processes).edges
        links = [Link.build(processes[one], processes[other]) for one, other in edges if one < other]
        for process in processes.values():
            process.start([end for link in links for end in (link, link.other) if end.process is process])

    def find_open_s(self, one: int, other: int, at_s: float) -> float:
        """Return the first time from `at_s` on at which no partition separates two hosts; they begin in order."""
        for each in self.partitions:
            if each.from_s <= at_s < each.until_s and each.separates(one, other):
                at_s = each.until_s
        return at_s

    def list_reachable(self, host: Host) -> list[Host]:
        """Return the other hosts that are up, and that no partition separates from a host now."""
        others = (other for other in self.hosts.values() if other.is_up and other is not host)
        return [other for other in others if self.find_open_s(host.number, other.number, self.now_s) == self.now_s]

    def draw_delay_s(self) -> float:
        return self._delay_s * self._delays.uniform(0.2, 1.0)

    def draw_arrival_s(self, link: Link, packet: Packet | None) -> float:
        """Return when a method's message, or the end of a link, would arrive if nothing held it up."""
        return self.now_s + self.draw_delay_s()
