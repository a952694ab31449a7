"""The edge of a rank: a link for the method, one for notices, and one for collectives."""

from collections.abc import Callable
from typing import Any, get_args

from decentral.runtime.transport.links import Link
from decentral.runtime.transport.survival.courier import Courier, Receive
from decentral.runtime.transport.survival.edges import Edge
from decentral.runtime.transport.survival.notices import Notice

_KINDS = get_args(Notice)
_LONGEST_LINE = 1000


class RankEdge(Edge):
    """All links to one neighbor. Collectives have their own, so that no heartbeat waits behind a model.

    The control link outlasts `close` until the neighbor has read all notices, so that one that is frozen learns later
    that it is left out.

    Attributes:
        has_ended: set once all notices of the neighbor are handled.
    """

    def __init__(self, neighbor: int, link: Link, control: Link, collective: Link) -> None:
        super().__init__(neighbor)
        self.link = link
        self.control = Courier(neighbor, control)
        self.collective = Courier(neighbor, collective)
        self.has_ended = self.control.has_ended

    def start(self, receive: Callable[["RankEdge", Notice | None], None], receive_collective: Receive) -> None:
        """Begin to send, and to pass the neighbor's notices to `receive`."""
        self.control.start(lambda _, words, __: receive(self, _decode(*words) if words else None))
        self.collective.start(receive_collective)

    def send(self, notice: Notice) -> None:
        fields = (field[:_LONGEST_LINE] if isinstance(field, str) else field for field in notice)
        self.control.send([_KINDS.index(type(notice)), *fields])

    def close(self) -> None:
        self.control.send([])
        self.link.close()
        self.collective.link.close()

    def abort(self) -> None:
        """Close all links at once, and wait for the threads."""
        self.link.close()
        self.control.abort()
        self.collective.abort()


def _decode(kind: int, *fields: Any) -> Notice:
    notice: Notice = _KINDS[kind](*(tuple(field) if isinstance(field, list) else field for field in fields))
    return notice
