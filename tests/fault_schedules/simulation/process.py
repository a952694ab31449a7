"""The process of a simulated rank: its threads, its membership, and its ends of links."""

from collections.abc import Callable
from functools import partial
from typing import Any

from decentral.runtime.coordination.ending import Cause
from decentral.runtime.survival.protocol.edges import Listener
from decentral.runtime.survival.protocol.membership import Membership
from decentral.runtime.survival.protocol.notices import Failure, Rumor
from decentral.runtime.transport.links import CLOSED
from tests.fault_schedules.simulation.hosts import Host
from tests.fault_schedules.simulation.links import Inbox, Link
from tests.fault_schedules.simulation.observer import Observer, require
from tests.fault_schedules.simulation.readmission import Readmission
from tests.fault_schedules.simulation.responses import Responses
from tests.fault_schedules.simulation.threads import Signal, Thread, get_thread


class Process(Listener):
    """A rank's membership and responder, which go on while its script computes or hangs.

    It also stands in for the rank's `Recorder`, which copies the membership's decisions to the store.

    Attributes:
        group: receives the messages of collectives, if the process has any.
        news: notified when something has arrived over a link.
        has_readers: whether threads would read its links all the time, as they do for all methods without exchanges.
        frozen_until_s: until when the process answers neither calls nor its method's messages.
    """

    def __init__(self, host: Host) -> None:
        host.process = self
        self.host = host
        self.number = host.number
        self.network = host.network
        network = host.network
        self.membership = Membership[Link](
            self.number, network.graph, network.transport, lambda: network.now_s, self, 1, network.bridge_weights
        )
        self.inbox = Inbox(self.is_current)
        self.responses = Responses(self)
        self.readmission = Readmission(self)
        self.group: Any = None
        self.news = Signal()
        self.is_alive = True
        self.has_readers = False
        self.frozen_until_s = 0.0

    def run(self, script: Callable[..., None], *arguments: object, at_s: float = 0.0) -> None:
        """Start the training thread, not before `at_s`."""
        Thread(script, arguments, self, partial(self.network.tell, Observer.on_turn)).start(at_s)

    def restore_globals(self) -> None:
        """Set the global variables that each process has for itself, before one of its threads runs."""

    def sleep(self, seconds: float) -> None:
        self.sleep_until(self.network.now_s + seconds)

    def sleep_until(self, at_s: float) -> None:
        get_thread().suspend(at_s)

    def see_news(self) -> None:
        """Let the responder and the waiting threads look at what has arrived."""
        if self.is_alive:
            self.responses.read_inbox()
            self.news.notify()

    def end(self) -> None:
        """End the process; its links close, unless its host is off."""
        self.is_alive = False
        self.readmission.refuse_state_requests()
        for link in self.membership.open_edges:
            link.close()

    def on_rumor(self, rumor: Rumor) -> None:
        is_own_end = rumor.node == self.number and rumor.is_gone
        require(self.membership.is_evicted or not is_own_end, f"node {self.number} takes a false rumor for its end")
        self.host.liveness.record(rumor, is_certain=is_own_end)

    def on_failure(self, failure: Failure) -> None:
        self.host.ending.decide(Cause(*failure))

    def find_failure(self) -> Failure | None:
        cause = self.host.ending.find_failure()
        return None if cause is None else Failure(cause.exit_code, cause.text, cause.rank or 0)

    def flush(self) -> None:
        """Do nothing, since the process has no lines for the user."""

    def start(self, links: list[Link]) -> None:
        """Take part from the beginning of the job."""
        self.membership.start(links)
        self.use_links(links)

    def learn_of_others(self) -> None:
        """Read who is gone, as a process does that is started for a running job."""
        liveness = self.host.liveness
        self.membership.incarnation = liveness.read_version(self.number) | 1
        self.membership.note(Rumor(self.number, self.membership.incarnation))
        for node in self.network.graph:
            self.membership.note(Rumor(node, liveness.read_version(node)))

    def is_current(self, link: Link) -> bool:
        """Whether the process still uses what arrives over a link."""
        return self.membership.edges.get(link.neighbor) is link and link.neighbor not in self.membership.lost

    def list_links(self) -> list[Link]:
        """Return the links in use, broken or not."""
        return [*filter(self.is_current, self.membership.edges.values())]

    def use_links(self, links: list[Link]) -> list[Link]:
        """Begin to read the links that the membership has admitted, and return them."""
        for link in links:
            link.is_used = True
            self.network.tell(Observer.on_link_change, self)
        return links

    @property
    def is_quiet(self) -> bool:
        """Whether no message is on its way to this process or unread, and its responder will send none by itself."""
        has_messages = any(link.in_flight or link.unread for link in self.list_links() if not link.is_broken)
        return not (has_messages or self.responses.is_busy)

    def lose_broken_links(self) -> None:
        """Go on without the neighbors whose links are broken and read to their end."""
        for link in self.list_links():
            if link.is_broken and not (link.unread or link.has_goodbye):
                self.membership.lose(link.neighbor, CLOSED)

    def say_goodbye(self, graceful: bool) -> None:
        """Tell the neighbors that no further message follows, and wait for them to say the same."""
        self.has_readers = False
        links = self.list_links() if graceful else []
        for link in links:
            link.send_goodbye()
        timeout_s = self.network.transport.timeout_s
        self.news.wait_for(lambda: all(link.has_goodbye or link.is_broken for link in links), timeout_s)
