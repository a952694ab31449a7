"""Predicts which fragments a node will be asked for before its next step, so that this step can take their snapshots.

Each owner cycles through its fragments in a fixed order. So the next ones are those that it has not asked for the
longest, and there will be about as many as in the last steps. `list_owned` also defines who owns which fragment.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice

MARGIN = 1.25
"""Snapshots taken for each one that is expected to be needed. A missing one holds up its exchange for a step."""
_DECAY = 0.7  # factor on the expected exchanges, after a step that had fewer
_IDLE_DECAY = 0.97  # the factor after a step that had none


def list_owned(
    owner: int, members: Sequence[int], present: Sequence[int], stream: int, phase: float, turns_s: Sequence[float]
) -> list[int]:
    """Return the fragments of an owner, the next one first: its share, and a share of those of absent members.

    Args:
        present: the members that are neither late nor dead.
        stream: the stream's index.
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
class _Cycle:
    """One owner's cycle through its fragments in one stream."""

    order: dict[int, None]  # an ordered set of the fragments, the next one first
    expected: float  # exchanges from one of the node's steps to the next
    count: int = 0  # exchanges since the last step


@dataclass(slots=True)
class DueFragments:
    """One node's record of what each owner has asked for, from which it predicts the next requests.

    Attributes:
        rounds: each owner's cycle, by stream and then by owner.
        missed: an ordered set of the fragments for whose snapshot an exchange is waiting.
    """

    rounds: dict[int, dict[int, _Cycle]] = field(default_factory=dict)
    missed: dict[int, None] = field(default_factory=dict)

    def add_stream(self, stream: int, members: Sequence[int], phase: float, turns_s: Sequence[float]) -> None:
        """Begin to track a stream. Its pace is unknown, so a whole pass is expected in the first step."""
        orders = {owner: list_owned(owner, members, members, stream, phase, turns_s) for owner in members}
        self.rounds[stream] = {owner: _Cycle(dict.fromkeys(order), len(order)) for owner, order in orders.items()}

    def record_exchange(self, stream: int, owner: int, fragment: int) -> None:
        """Record that the node has offered a fragment to an owner, who may be itself."""
        rounds = self.rounds[stream]
        if fragment not in rounds[owner].order:  # the fragment has a new owner
            for other in rounds.values():
                other.order.pop(fragment, None)
        rounds[owner].order.pop(fragment, None)
        rounds[owner].order[fragment] = None
        rounds[owner].count += 1

    def end_step(self, begun: Iterable[int], room: int) -> list[int]:
        """Return the fragments of which to take snapshots now, the most urgent first. Call it once a step.

        Args:
            begun: the fragments of exchanges that the node owns and has begun; it needs them when the answers are in.
            room: how many to return at most. Begun and missed fragments and each owner's next one may exceed this.
        """
        due = dict.fromkeys(begun) | self.missed
        self.missed = {}
        predicted: list[tuple[float, int]] = []  # when a fragment is needed, as a share of a step; the fragment
        for rounds in self.rounds.values():
            for cycle in rounds.values():
                cycle.expected = max(cycle.count, cycle.expected * (_DECAY if cycle.count else _IDLE_DECAY))
                cycle.count = 0
                count = int(MARGIN * cycle.expected) + 1
                upcoming = islice((fragment for fragment in cycle.order if fragment not in due), count)
                predicted += [(place / count, fragment) for place, fragment in enumerate(upcoming)]
        for time, fragment in sorted(predicted):
            if time > 0 and len(due) >= room:
                break
            due[fragment] = None
        return list(due)
