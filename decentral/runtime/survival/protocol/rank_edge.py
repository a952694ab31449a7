"""The edge of a real rank: its three links to one neighbor, and how notices travel over one of them."""

from collections.abc import Callable
from typing import Any, get_args

from torch import Tensor

from decentral.runtime.survival.protocol.edges import Edge
from decentral.runtime.survival.protocol.notices import Notice
from decentral.runtime.transport.control_links import ControlLink, Receive
from decentral.runtime.transport.links import Link

_NOTICE_CLASSES = get_args(Notice)  # a notice travels as its index in this tuple, followed by its fields
_LONGEST_LINE = 1000  # characters of a text in a notice


class RankEdge(Edge):
    """The three links of a real rank to one neighbor: for the method, for notices, and for collectives.

    Collectives have a link of their own, so that no heartbeat waits behind a model. The link for notices outlasts
    `close` until the neighbor has read them all, so that a frozen neighbor learns later that it is evicted.

    Attributes:
        has_ended: set once the neighbor's notices have ended, and all of them are handled.
    """

    def __init__(self, neighbor: int, link: Link, control: Link, collective: Link) -> None:
        super().__init__(neighbor)
        self.link = link
        self.control = ControlLink(neighbor, control)
        self.collective = ControlLink(neighbor, collective)
        self.has_ended = self.control.has_ended

    def start(self, receive: Callable[["RankEdge", Notice | None], None], receive_collective: Receive) -> None:
        """Begin to send, and to pass the neighbor's notices to `receive`; it gets None when they have ended."""

        def receive_notice(_link: ControlLink, fields: list[Any], _data: Tensor) -> None:
            receive(self, _decode_notice(*fields) if fields else None)

        self.control.start(receive_notice)
        self.collective.start(receive_collective)

    def send(self, notice: Notice) -> None:
        fields = (field[:_LONGEST_LINE] if isinstance(field, str) else field for field in notice)
        self.control.send([_NOTICE_CLASSES.index(type(notice)), *fields])

    def close(self) -> None:
        self.control.send([])
        self.link.close()
        self.collective.link.close()

    def abort(self) -> None:
        """Close all three links at once, and wait for their threads."""
        self.link.close()
        self.control.abort()
        self.collective.abort()


def _decode_notice(class_index: int, *fields: Any) -> Notice:
    values = (tuple(field) if isinstance(field, list) else field for field in fields)  # JSON has made tuples lists
    notice: Notice = _NOTICE_CLASSES[class_index](*values)
    return notice
