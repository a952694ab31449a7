"""The schedule `fragments_per_step` of `ScheduledStreams`: which fragment a stream begins in which turn.

Streams that share a node get different colors. With F fragments, C colors and f fragments a turn, the n-th fragment of
a stream of color c is (n + floor(c F / C)) mod F, and begins in the turn t with floor(f t) <= n < floor(f (t + 1)). So
the colors follow each other through the model, F / C apart. If fewer fragments than that begin in delay + 1 turns, no
node has a fragment in flight twice, and no stream ever waits.
"""

from fractions import Fraction
from math import ceil

from decentral.algorithms.streaming.groups import Stream, color_streams
from decentral.algorithms.streaming.stream_options import FEWEST_NUMBERS, FRAGMENTS, cut_fragments
from decentral.algorithms.streaming.timetable import Batch, ScheduledExchange, Stage, Timetable
from decentral.errors import ConfigError


class FixedSchedule(Timetable):
    """The exchanges of all streams, for a model of `size` numbers.

    Args:
        fragment: numbers in a fragment. By default the model has about `FRAGMENTS`, or more if the schedule needs them.
        per_step: fragments that each stream begins in a turn.
        delay: turns from the snapshot of a fragment to its change.

    Raises:
        ConfigError: there are too few fragments to keep the streams of a node apart.
    """

    def __init__(
        self, streams: tuple[Stream, ...], size: int, fragment: int | None, per_step: float, delay: int
    ) -> None:
        self._streams = streams
        self._colors = color_streams(streams)
        self._delay = delay
        rate = Fraction(per_step).limit_denominator(10**6)
        self._begun = rate.numerator  # so many fragments begin in `_turns` turns
        self._turns = rate.denominator
        needed = max(len(self._colors) * ceil(rate * (delay + 1)), 1)
        length = fragment or min(max(ceil(size / FRAGMENTS), FEWEST_NUMBERS), max(size // needed, 1))
        self.parts = cut_fragments(size, length)
        if len(self.parts) < needed:
            raise ConfigError(
                f"found {len(self.parts)} fragments of {length} elements; required: {needed}, so that none is in "
                f"flight twice at a node with fragments_per_step: {per_step:g} and delay: {delay}; lower one of these"
                + (", or `fragment`" if length > 1 else "")
            )

    def list_stages(self, turn: int, node: int) -> list[tuple[Stage, Batch]]:
        return [
            (stage, () if exchange is None else (exchange,))
            for stage, age in zip(Stage, (0, self._delay // 2, self._delay), strict=True)
            for exchange in self.list_exchanges(turn - age, node)
        ]

    def list_exchanges(self, turn: int, node: int) -> list[ScheduledExchange | None]:
        """Return the exchanges that a node begins in a turn.

        The list is equally long at all nodes: it has None for each color in which the node has no stream.
        """
        if turn < 0:
            return []
        begun = range(turn * self._begun // self._turns, (turn + 1) * self._begun // self._turns)
        return [self._build_exchange(n, color, node) for n in begun for color in range(len(self._colors))]

    def _build_exchange(self, n: int, color: int, node: int) -> ScheduledExchange | None:
        if (stream := self._colors[color].get(node)) is None:
            return None
        fragments = len(self.parts)
        colors = len(self._colors)
        members, bits, _ = self._streams[stream]
        lap, fragment = divmod(n + color * fragments // colors, fragments)
        # The owner changes with each pass: others then average a dead node's fragments, without having to agree.
        owner = members[(fragment + lap) % len(members)]
        return ScheduledExchange(n * colors + color, stream, fragment, self.parts[fragment], owner, bits)
