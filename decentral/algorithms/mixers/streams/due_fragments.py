"""Predicts the fragments that a node will be asked for before its next step, so that this step can copy them.

Each owner goes round its fragments in a fixed order. So the next ones are those that it has not asked for longest, and
there will be about as many of them as in the last steps.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice

MARGIN = 1.25
"""How many times more fragments are due than are expected. One that is missing holds up its exchange for a step."""
_DECAY, _IDLE_DECAY = 0.7, 0.97  # of the expectation, in a step with fewer exchanges; in one with none


def list_owned(
    owner: int, members: Sequence[int], present: Sequence[int], stream: int, phase: float, turns_s: Sequence[float]
) -> list[int]:
    """Return the fragments of an owner, the next one first: its share, and a share of those of absent members.

    Args:
        stream: its index.
        phase: the share of the model at which the stream's first pass begins.
        turns_s: by fragment, the time of its last exchange in the stream.
    """
    count = len(turns_s)
    first = int(phase * count)

    def find_owner(fragment: int) -> int:
        lap, place = divmod(fragment + stream, len(members))
        return members[place] if members[place] in present else present[(lap + place) % len(present)]

    owned = (fragment for fragment in range(count) if find_owner(fragment) == owner)
    return sorted(owned, key=lambda fragment: (turns_s[fragment], (fragment - first) % count))


@dataclass(slots=True)
class _Round:
    """The fragments of one owner in one stream."""

    order: dict[int, None]  # the next one first
    expected: float  # exchanges from one of the node's steps to the next
    count: int = 0  # since the last step


@dataclass(slots=True)
class DueFragments:
    """The prediction of one node.

    Attributes:
        rounds: by stream and owner.
        missed: the fragments for which an exchange waits.
    """

    rounds: dict[int, dict[int, _Round]] = field(default_factory=dict)
    missed: dict[int, None] = field(default_factory=dict)

    def add_stream(self, stream: int, members: Sequence[int], phase: float, turns_s: Sequence[float]) -> None:
        """Begin to follow a stream, of whose pace nothing is known."""
        orders = {owner: list_owned(owner, members, members, stream, phase, turns_s) for owner in members}
        self.rounds[stream] = {owner: _Round(dict.fromkeys(order), len(order)) for owner, order in orders.items()}

    def record_exchange(self, stream: int, owner: int, fragment: int) -> None:
        """Record that the node has offered a fragment to an owner, who may be itself."""
        rounds = self.rounds[stream]
        if fragment not in rounds[owner].order:  # it has changed hands
            for other in rounds.values():
                other.order.pop(fragment, None)
        rounds[owner].order.pop(fragment, None)
        rounds[owner].order[fragment] = None
        rounds[owner].count += 1

    def end_step(self, begun: Iterable[int], room: int) -> list[int]:
        """Return the fragments to copy now, the most urgent first.

        Args:
            begun: those of exchanges that the node owns, and will offer once the members have answered.
            room: how many to return at most, unless more are needed for every owner to go on.
        """
        due = dict.fromkeys(begun) | self.missed
        self.missed = {}
        predicted: list[tuple[float, int]] = []  # the part of the next step after which each is needed
        for rounds in self.rounds.values():
            for each in rounds.values():
                each.expected = max(each.count, each.expected * (_DECAY if each.count else _IDLE_DECAY))
                each.count = 0
                count = int(MARGIN * each.expected) + 1
                upcoming = islice((fragment for fragment in each.order if fragment not in due), count)
                predicted += [(place / count, fragment) for place, fragment in enumerate(upcoming)]
        for time, fragment in sorted(predicted):
            if time > 0 and len(due) >= room:
                break
            due[fragment] = None
        return list(due)
