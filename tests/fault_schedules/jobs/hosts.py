"""Hosts with their replicas of the job's store, and the network between them."""

from collections.abc import Callable, Sequence
from math import inf
from typing import Any

from decentral.algorithms.mixers.streams.messages import Head
from decentral.interface.effects import Message
from decentral.runtime.coordination.ending import Ending
from decentral.runtime.transport.store.replica import Entry, Merge, Replica
from decentral.runtime.transport.store.replicated_store import ReplicatedStore
from decentral.runtime.transport.survival.liveness import Liveness
from tests.fault_schedules.faulty_network import Partition
from tests.fault_schedules.jobs.schedule import Schedule
from tests.fault_schedules.kernel import Kernel, Node


class Host:
    """One boot of a host: its supervisor's replica, which has the `Keys` of a store that never waits.

    Attributes:
        since: orders the hosts by age; the oldest of those that reach each other is their arbiter.
        has_open_proposal: set by a proposal that the arbiter has yet to decide.
    """

    def __init__(self, network: "Network", number: int, since: int) -> None:
        self.network, self.number, self.since = network, number, since
        self.replica = Replica(f"{since:03}")
        self.store = ReplicatedStore(self, 0.0)
        self.ending, self.liveness = Ending(self.store), Liveness(self.store)
        self.has_open_proposal = False
        self.is_up = True
        self.rank: Any = None

    def read(self, keys: Sequence[str], timeout_s: float = 0.0) -> list[str | None]:
        return [*map(self.replica.read, keys)]

    def write(self, key: str, merge: Merge, value: str) -> str:
        self.replica.write(key, merge, value)
        self.network.spread_news(self)
        merged = self.replica.read(key)
        self.has_open_proposal |= merged is None
        return merged or ""


class Network(Kernel):
    """Carries entries between replicas, and the messages of links, with delays and through partitions."""

    def __init__(self, schedule: Schedule) -> None:
        super().__init__(schedule.seed)
        self.schedule = schedule
        self.hosts: dict[int, Host] = {}
        self.partitions: list[Partition] = []
        self._senders: set[Host] = set()  # that are about to send their news

    def boot(self, number: int) -> Host:
        self.counts["boots"] += 1
        self.hosts[number] = Host(self, number, self.counts["boots"])
        return self.hosts[number]

    def find_open_s(self, one: int, other: int, at_s: float) -> float:
        """Return the first time from `at_s` on at which no partition separates two hosts."""
        for each in self.partitions:
            if each.from_s <= at_s < each.until_s and each.separates(one, other):
                at_s = each.until_s
        return at_s

    def list_reachable(self, host: Host) -> list[Host]:
        """Return the other hosts that are up, and that no partition separates from a host now."""
        others = (other for other in self.hosts.values() if other.is_up and other is not host)
        return [other for other in others if self.find_open_s(host.number, other.number, self.now_s) == self.now_s]

    def draw_delay_s(self) -> float:
        return self.schedule.delay_s * self.random.uniform(0.2, 1.0)

    def send_later(self, one: int, other: int, earliest_s: float, action: Callable[..., None], *values: Any) -> float:
        """Let something arrive that one host sends to another, not before `earliest_s`; return when it does."""
        at_s = self.find_open_s(one, other, max(self.now_s + self.draw_delay_s(), earliest_s))
        if at_s < inf:
            self.call_at(at_s, action, *values)
        return at_s

    def spread_news(self, host: Host) -> None:
        """Let a host decide the open proposals if it is an arbiter, and send its news soon."""
        if host.replica.undecided and all(host.since < other.since for other in self.list_reachable(host)):
            host.replica.decide_all()
        if host not in self._senders:
            self._senders.add(host)
            self.call_at(self.now_s + self.draw_delay_s(), self.send_news, host)

    def send_news(self, host: Host) -> None:
        self._senders.discard(host)
        for other in self.list_reachable(host) if host.is_up else ():
            self._take(other, host.replica.list_news(other.replica.versions))

    def _take(self, host: Host, entries: list[Entry]) -> None:
        for entry in entries:
            host.replica.add(entry)
        if entries and host.replica.undecided:
            self.spread_news(host)

    def carry(self, node: Node, to: int, message: Message, head: Head) -> None:
        self.hosts[node.number].rank.membership.edges[to].send_data((message, head))
