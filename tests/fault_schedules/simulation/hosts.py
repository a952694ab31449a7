"""A host with its replica of the job's store."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from decentral.runtime.coordination.ending import Ending
from decentral.runtime.survival.protocol.liveness import Liveness
from decentral.runtime.transport.store.replica import Merge, Replica
from decentral.runtime.transport.store.replicated_store import ReplicatedStore
from tests.fault_schedules.simulation.threads import Signal, is_in_thread

if TYPE_CHECKING:
    from tests.fault_schedules.simulation.network import Network


class Host:
    """One boot of a host: its supervisor's replica, with the `Keys` of a store. Only simulated threads wait for it.

    Attributes:
        since: orders the hosts by age; the oldest of those that reach each other is their leader.
        process: the host's latest, or None.
    """

    def __init__(self, network: "Network", number: int, since: int) -> None:
        self.network = network
        self.number = number
        self.since = since
        self.replica = Replica(f"{since:03}")
        self.store = ReplicatedStore(self, network.transport.connect_timeout_s)
        self.ending = Ending(self.store)
        self.liveness = Liveness(self.store)
        self.is_up = True
        self.process: Any = None
        self._is_about_to_send = False
        self._changed = Signal()

    def read(self, keys: Sequence[str], timeout_s: float = 0.0) -> list[str | None]:
        if timeout_s:
            self._changed.wait_for(lambda: None not in map(self.replica.read, keys), timeout_s)
        return [*map(self.replica.read, keys)]

    def write(self, key: str, merge: Merge, value: str) -> str:
        self.replica.write(key, merge, value)
        self.spread_news()
        if merge is Merge.PROPOSED and is_in_thread():
            self._changed.wait_for(lambda: self.replica.read(key) is not None)
        return self.replica.read(key) or ""

    def spread_news(self) -> None:
        """Decide the open proposals if this host is a leader, and send its news soon."""
        network = self.network
        if self.replica.undecided and all(self.since < other.since for other in network.list_reachable(self)):
            self.replica.decide_all()
        self._changed.notify()
        if not self._is_about_to_send:
            self._is_about_to_send = True
            network.call_at(network.now_s + network.draw_delay_s(), self.send_news)

    def send_news(self) -> None:
        self._is_about_to_send = False
        for other in self.network.list_reachable(self) if self.is_up else ():
            entries = self.replica.list_news(other.replica.versions)
            for entry in entries:
                other.replica.add(entry)
            if entries:
                other._changed.notify()
            if entries and other.replica.undecided:
                other.spread_news()
