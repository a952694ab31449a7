"""A host with its replica of the job's store."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from decentral.runtime.coordination.ending import Ending
from decentral.runtime.survival.protocol.liveness import Liveness
from decentral.runtime.transport.store.replica import Merge, Replica
from decentral.runtime.transport.store.replicated_store import ReplicatedStore

if TYPE_CHECKING:
    from tests.fault_schedules.simulation.network import Network


class Host:
    """One boot of a host: its supervisor's replica, which has the `Keys` of a store that never waits.

    Attributes:
        since: orders the hosts by age; the oldest of those that reach each other is their arbiter.
        has_open_proposal: set by a proposal that the arbiter has yet to decide.
        process: the host's latest, or None.
    """

    def __init__(self, network: "Network", number: int, since: int) -> None:
        self.network = network
        self.number = number
        self.since = since
        self.replica = Replica(f"{since:03}")
        self.store = ReplicatedStore(self, 0.0)
        self.ending = Ending(self.store)
        self.liveness = Liveness(self.store)
        self.has_open_proposal = False
        self.is_up = True
        self.process: Any = None
        self._is_about_to_send = False

    def read(self, keys: Sequence[str], timeout_s: float = 0.0) -> list[str | None]:
        return [*map(self.replica.read, keys)]

    def write(self, key: str, merge: Merge, value: str) -> str:
        self.replica.write(key, merge, value)
        self.spread_news()
        merged = self.replica.read(key)
        self.has_open_proposal |= merged is None
        return merged or ""

    def spread_news(self) -> None:
        """Decide the open proposals if this host is an arbiter, and send its news soon."""
        network = self.network
        if self.replica.undecided and all(self.since < other.since for other in network.list_reachable(self)):
            self.replica.decide_all()
        if not self._is_about_to_send:
            self._is_about_to_send = True
            network.call_at(network.now_s + network.draw_delay_s(), self.send_news)

    def send_news(self) -> None:
        self._is_about_to_send = False
        for other in self.network.list_reachable(self) if self.is_up else ():
            entries = self.replica.list_news(other.replica.versions)
            for entry in entries:
                other.replica.add(entry)
            if entries and other.replica.undecided:
                other.spread_news()
