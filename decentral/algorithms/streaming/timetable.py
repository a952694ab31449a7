"""What a timetable of `ScheduledStreams` says: which stages of which exchanges a node performs in a turn.

All nodes compute the same timetable, so it takes no messages. `fixed_schedule` and `pass_schedule` each have one.
"""

from abc import ABC, abstractmethod
from enum import Enum
from typing import NamedTuple


class ScheduledExchange(NamedTuple):
    """One average of one fragment in one stream."""

    number: int  # differs between a node's exchanges, and grows from one average of a fragment to the next
    stream: int
    fragment: int
    part: slice
    owner: int
    bits: int
    takes_outer_step: bool = True


Batch = tuple[ScheduledExchange, ...]
"""Exchanges of one stream with different owners, whose messages are posted together. The first has the longest part."""


class Stage(Enum):
    """The stages of an exchange, in their order."""

    OFFER = 0
    REPLY = 1
    FINISH = 2


class Timetable(ABC):
    """The exchanges of all streams.

    Attributes:
        parts: the fragments of the model; only the last one may be shorter than the first.
    """

    parts: list[slice]

    @abstractmethod
    def list_stages(self, turn: int, node: int) -> list[tuple[Stage, Batch]]:
        """Return what a node does in a turn, in this order.

        All nodes must count the same exchanges, so all get the same stages. A node without a part in one gets an empty
        batch.
        """
