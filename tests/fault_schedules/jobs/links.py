"""The link between two ranks, as TCP would carry it: in order, held up by partitions, and silent if a host is off."""

from collections import deque
from typing import TYPE_CHECKING, Any

from decentral.runtime.transport.survival.edges import Edge
from decentral.runtime.transport.survival.notices import Notice

if TYPE_CHECKING:
    from tests.fault_schedules.jobs.process import Process


class Link(Edge):
    """One rank's end of a link.

    Attributes:
        unread: the method's messages that have arrived.
        in_flight: the number of the method's messages on their way to this end.
        is_used: whether the membership has admitted the link.
        is_broken: whether this end is closed, or has seen the other one close.
    """

    other: "Link"

    def __init__(self, process: "Process", neighbor: int) -> None:
        super().__init__(neighbor)
        self.process = process
        self.unread = deque[Any]()
        self.in_flight = 0
        self.is_used = self.is_broken = False
        self._arrival_s = 0.0  # of the last thing that this end has sent

    @classmethod
    def build(cls, one: "Process", other: "Process") -> "Link":
        """Build both ends of a link, and return the end of `one`."""
        link = cls(one, other.node)
        link.other = cls(other, one.node)
        link.other.other = link
        return link

    def _transmit(self, action: Any, value: Any) -> None:
        process = self.process
        if process.host.is_up:
            self._arrival_s = process.network.send_later(process.node, self.neighbor, self._arrival_s, action, value)

    def send(self, notice: Notice) -> None:
        self._transmit(self.other._receive, notice)

    def send_data(self, message: Any) -> None:
        self.other.in_flight += 1
        self._transmit(self.other._receive_data, message)

    def close(self) -> None:
        self._transmit(self.other._receive, None)
        self._break()

    def _receive(self, notice: Notice | None) -> None:
        if self.process.is_alive:
            self.process.membership.receive(self, notice)
            if notice is None:
                self._break()

    def _receive_data(self, message: Any) -> None:
        self.in_flight -= 1
        if not self.is_broken:
            self.unread.append(message)
            self.process.see_link(self)

    def _break(self) -> None:
        if not self.is_broken:
            self.is_broken = True
            self.process.see_link(self)
