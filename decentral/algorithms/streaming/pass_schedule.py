"""The schedule `pass_steps` of `ScheduledStreams`, in which every stream averages the whole model once in P steps.

Streams that share a node get different colors, and a fragment goes through the colors one after the other. So on a grid
or a hypercube, a pass gives all nodes the mean of all. A node takes one outer step in a pass, before its first offer.

    delay D = 0   every P-th step ends with a whole pass
    delay D > 0   the model is cut into floor(P / D) sections, which begin at even distances. Each color has one section
                  in flight, for D steps, and then hands it to the next

A section travels in waves. A wave has one fragment for each member of the largest group, so that all send and receive
equally much at all times. While a wave travels, the node encodes, averages or adds the others.
"""

from collections.abc import Iterator
from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from decentral.algorithms.streaming.groups import Stream, color_streams
from decentral.algorithms.streaming.stream_options import FRAGMENTS, cut_fragments
from decentral.algorithms.streaming.timetable import Batch, ScheduledExchange, Stage, Timetable
from decentral.config.section import Section
from decentral.errors import ConfigError
from decentral.primitives.quantizer import BLOCK

MAX_IN_FLIGHT = 128
"""The most messages in flight on a link. If nodes share memory, each takes a file and room in a socket's buffer."""
FEWEST_WAVES = 4
"""The waves of a large model; with fewer, the links would idle for long while the first is encoded."""
SHORTEST_FRAGMENT = 1 << 18
"""Numbers in a fragment, below which a further wave takes more time in Python than its overlap saves."""


class PassPace(NamedTuple):
    """The options of `PassSchedule` that are in force. By default, each step ends with a whole pass in 2 bits."""

    pass_steps: int = 1
    delay: int = 0
    bits: int = 2


class PassSchedule(Section):
    """A sync schedule with a fixed sync interval. `schedule: auto` prints its choice in this form."""

    pass_steps: Annotated[int, Field(ge=1)]
    """Sync interval: each stream averages the whole model once in this many steps. 1 syncs after every step."""
    delay: Annotated[int, Field(ge=0)] = 0
    """Number of steps between taking a fragment's snapshot and applying its average. Communication overlaps with these
    steps. With 0, nodes wait for each sync."""
    bits: Literal[1, 2, 4, 8] = 2
    """Bits per element, for the streams whose bits are set neither by the method's `bits` nor by their group."""
    warmup: Annotated[int, Field(ge=0)] = 0
    """Number of initial steps that use `pass_steps: 1`, `delay: 0` and `bits: 2` instead of this schedule."""

    def find_pace(self, turn: int) -> tuple[PassPace, int]:
        """Return the pace of a turn, and the turn in which that pace began."""
        if turn < self.warmup:
            return PassPace(), 0
        return PassPace(self.pass_steps, self.delay, self.bits), self.warmup

    def check_streams(self, streams: tuple[Stream, ...]) -> None:
        """Raise ConfigError if a fragment would be in flight twice, or if `bits` applies to no stream."""
        colors = len(color_streams(streams))
        if self.pass_steps < colors * self.delay:
            reason = f", since a fragment goes through {colors} streams in turn" if colors > 1 else ""
            raise ConfigError(
                f"found `pass_steps: {self.pass_steps}` with `delay: {self.delay}`; required: at least "
                f"{colors * self.delay}{reason}; raise `pass_steps`, or lower `delay`"
            )
        if self.bits != PassPace().bits and not any(stream.adapts for stream in streams):
            raise ConfigError(
                f"found `bits: {self.bits}` in `schedule`, but all streams have their own bits; omit one of them"
            )


class PassTimetable(Timetable):
    """The exchanges of all streams at a pace, for a model of `size` numbers.

    Args:
        fragment: numbers in a fragment; by default as the waves need them.
        first_turn: the turn in which the pace begins.
        survives: whether nodes may fail. Owners then change with each pass, so that others average a dead node's
            fragments. And no message is padded to the length of a batch, since receivers check it by its length.

    Raises:
        ConfigError: `fragment` is so small that too many messages would be in flight.
    """

    def __init__(
        self,
        streams: tuple[Stream, ...],
        size: int,
        fragment: int | None,
        pace: PassPace,
        first_turn: int = 0,
        *,
        survives: bool = False,
    ) -> None:
        self._streams = streams
        self._colors = color_streams(streams)
        self._pace = pace
        self._first_turn = first_turn
        self._survives = survives
        self._sections = pace.pass_steps // pace.delay if pace.delay else 1
        self._width = max(len(stream.members) for stream in streams)
        self._smallest_groups = [min(len(streams[index].members) for index in c.values()) for c in self._colors]
        self.parts = cut_fragments(size, fragment or self._choose_length(size))
        self._waves = -(-len(self.parts) // self._width)
        if self._waves > MAX_IN_FLIGHT * self._sections:
            least = -(-size // (MAX_IN_FLIGHT * self._sections * self._width))
            raise ConfigError(
                f"found `fragment: {fragment}`; required: at least {least}, so that a link has at most "
                f"{MAX_IN_FLIGHT} messages in flight; raise it, or omit it"
            )

    def _choose_length(self, size: int) -> int:
        """Return the length of fragments that gives all sections equally many whole waves."""
        waves = min(size // (self._width * SHORTEST_FRAGMENT), max(FEWEST_WAVES, FRAGMENTS // self._width))
        count = self._width * self._sections * max(waves // self._sections, 1)
        length = max(-(-size // count), 1)
        return length + -length % BLOCK

    def list_stages(self, turn: int, node: int) -> list[tuple[Stage, Batch]]:
        colors = range(len(self._colors))
        delay = self._pace.delay
        ages = {Stage.FINISH: delay, Stage.OFFER: 0, Stage.REPLY: delay // 2}
        if delay:  # a section that one color finishes is the next color's offer
            return [
                (stage, batch)
                for stage, age in ages.items()
                for color in colors
                for batch in self._iterate_batches(turn - age, color, node)
            ]
        by_color = [[*self._iterate_batches(turn, color, node)] for color in colors]
        return [(stage, batch) for batches in by_color for stage in Stage for batch in batches]

    def _iterate_batches(self, turn: int, color: int, node: int) -> Iterator[Batch]:
        """Yield the batches that a node begins in a turn, in its stream of one color."""
        pace = self._pace
        steps = turn - self._first_turn
        slot = steps * self._sections // pace.pass_steps
        begun = slot - color if pace.delay else slot  # sections that this color has begun before
        if begun < 0 or slot == (steps + 1) * self._sections // pace.pass_steps:
            return
        lap, section = divmod(begun, self._sections)
        for wave in range(section * self._waves // self._sections, (section + 1) * self._waves // self._sections):
            fragments = range(len(self.parts))[wave * self._width : (wave + 1) * self._width]
            exchanges = self._list_exchanges(fragments, turn, lap, color, node)
            owners = 1 if self._survives else len({exchange.owner for exchange in exchanges})
            for index in range(-(-len(fragments) // (1 if self._survives else self._smallest_groups[color]))):
                yield tuple(exchanges[index * owners : (index + 1) * owners])

    def _list_exchanges(self, fragments: range, turn: int, lap: int, color: int, node: int) -> list[ScheduledExchange]:
        index = self._colors[color].get(node)
        if index is None:
            return []
        stream = self._streams[index]
        bits = self._pace.bits if stream.adapts else stream.bits
        is_first_stream = not any(node in earlier for earlier in self._colors[:color])
        shift = lap if self._survives else 0
        return [
            ScheduledExchange(
                (turn * len(self._colors) + color) * len(self.parts) + fragment,
                index,
                fragment,
                self.parts[fragment],
                stream.members[(fragment + shift) % len(stream.members)],
                bits,
                is_first_stream,
            )
            for fragment in fragments
        ]
