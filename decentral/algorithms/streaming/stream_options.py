"""The options and the base class that both stream mixers share, and the rules for cutting a model into fragments.

The mixers are `Streams`, which runs freely, and `ScheduledStreams`. The rules in `count_fragments` are those of the
first; the second takes its fragments from a `Timetable`. A plan is the choice of groups that `topology: auto` makes.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import isqrt
from typing import Annotated, Any, ClassVar, Self

from pydantic import Field

from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.streaming.groups import Groups, Stream, Width, build_streams, color_streams
from decentral.algorithms.streaming.stability import find_damping
from decentral.compression.stream_codes import FULL_BITS
from decentral.config.options import InFile, Internal
from decentral.interface.guarantees import Guarantee, Limits
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology

FRAGMENTS = 32
"""The default number of fragments of a model."""
FEWEST_NUMBERS = 1024
"""A small model gets fewer than `FRAGMENTS` fragments, so that each has this many numbers."""
LARGE_FRAGMENT = 1 << 20
"""The length at which the fixed cost of a message no longer matters. Beyond it, fragments grow in number and size."""
FEWEST_OWNED = 8
"""The number of fragments that each member of the largest group should own."""
FEWEST_OWNED_NUMBERS = 1 << 17
"""Fragments are not made shorter than this for the sake of `FEWEST_OWNED`."""
FEWEST_NESTED = 4
"""The number of fragments that each member of a group should own, if that group contains another group."""
FEWEST_NESTED_NUMBERS = 256
"""Fragments are not made shorter than this for the sake of `FEWEST_NESTED`."""
_ALIGNMENT = 256  # numbers; kernels are fastest on whole blocks


@dataclass(frozen=True, kw_only=True)
class StreamOptions:
    """Options that both stream mixers and the method `streaming` have."""

    groups: Annotated[str | Sequence[Any], InFile(Groups)] = "cliques"
    """Which groups of nodes form the streams. `cliques`: the groups that `topology: auto` plans, otherwise cliques that
    cover the graph. `edges`: one pair per edge. You can also list groups of neighbors, which may overlap. Each is a
    list of nodes, or a mapping such as `{nodes: [0, 4], bits: 4}`."""
    bits: Width | None = None
    """Bits per element of a message, plus one scale per block. Below 16 bits, nodes send differences, with error
    feedback. `auto` adapts to the links, and is the default for asynchronous streams under `topology: auto`. With
    `schedule: auto` or `pass_steps`, the sync schedule sets the default. Otherwise the default is 16."""
    fragment: Annotated[int | None, Field(ge=1)] = None
    """Number of elements per fragment. By default a model has 32 fragments: fewer if it is small, and more from 32 M
    parameters, or if large groups or a sync schedule need them."""
    outer_momentum: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """mu: Nesterov momentum of the outer step, which acts on a fragment's change between two averages."""
    outer_lr: Annotated[float, Field(gt=0)] = 1.0
    """eta: learning rate of the outer step. Any value other than 1 takes the memory of one more model."""


@dataclass(frozen=True, kw_only=True)
class StreamMixer(StreamOptions, Mixer):
    """Base class of `Streams` and `ScheduledStreams`. It finds a topology's streams and a model's fragments."""

    limits: ClassVar[Limits] = dict.fromkeys((Guarantee.ROUNDING, Guarantee.ERROR_FEEDBACK), "has `bits` instead")
    mixing: ClassVar[MatrixKind] = "symmetric"
    uses_weights: ClassVar[bool] = False

    streams: Internal[tuple[Stream, ...]] = field(default=(), repr=False)
    """The streams of all nodes, set by `for_topology`. A stream's index is its position here."""
    grows_momentum: Internal[bool] = False
    """Whether a fragment's k-th outer step has a momentum of at most k / (k + 3). Meant for `outer_lr` = 1."""
    max_slowdown: Internal[int] = 1
    """The slowdown up to which asynchronous nodes count equally (`node_weights.py`); 1 for plain means."""
    spares: Internal[tuple[tuple[int, int], ...] | None] = field(default=None, repr=False)
    """Links that no stream uses while all nodes live. None unless the streams come from a plan of `topology: auto`;
    only then may members leave a group during the run."""

    def for_topology(self, graph: Topology) -> Self:
        plan = graph.plan if self.groups == "cliques" and self.is_asynchronous else None
        streams = self._build_streams(graph, FULL_BITS if plan is None else "auto")
        return replace(self, streams=streams, spares=None if plan is None else tuple(plan.spares))

    def _build_streams(self, graph: Topology, default_bits: Width) -> tuple[Stream, ...]:
        return build_streams(graph, self.groups, self.bits or default_bits)

    @cached_property
    def adapts(self) -> bool:
        """Whether any stream chooses its own bits and window, as under `bits: auto`."""
        return any(stream.adapts for stream in self.streams)

    @property
    def follows_resets(self) -> bool:
        return self.has_outer_step

    @property
    def has_outer_step(self) -> bool:
        """Whether the options ask for an outer step: they give a momentum, or a rate other than 1."""
        return self.outer_lr != 1 or self.outer_momentum > 0

    @cached_property
    def momentum_damping(self) -> float:
        """The factor on an average's share in the outer momentum that keeps it stable; 1 on most graphs."""
        return find_damping(self.streams, self.outer_momentum)

    @property
    def largest_group(self) -> int:
        """The number of members of the largest stream."""
        return max((len(stream.members) for stream in self.streams), default=1)

    @cached_property
    def _largest_outer_group(self) -> int:
        """The size of the largest group that contains all members of a smaller one, of two or more nodes; or 0."""
        groups = [{*stream.members} for stream in self.streams if len(stream.members) > 1]
        outer_groups = [group for group in groups if len(group) > 2 and any(inner < group for inner in groups)]
        return max(map(len, outer_groups), default=0)

    @cached_property
    def _phases(self) -> dict[int, float]:
        colors = color_streams(self.streams)
        return {index: color / len(colors) for color, by_node in enumerate(colors) for index in by_node.values()}

    def find_streams(self, node: int) -> dict[int, Stream]:
        """Return the streams of which a node is a member, by their index in `streams`."""
        return {index: stream for index, stream in enumerate(self.streams) if node in stream.members}

    def find_phase(self, stream: int) -> float:
        """Return where in the model a stream's first pass begins, as a share from 0 to 1.

        A node has a fragment in one exchange at a time, so streams with a common member begin far apart. Streams of one
        color (see `color_streams`), such as the rows of a grid, begin together, and so all keep clear of the columns.
        Pairs that open during the run are spread by multiples of the golden ratio.
        """
        return self._phases.get(stream, stream * 0.618 % 1)

    def count_fragments(self, size: int) -> int:
        """Return the number of fragments that asynchronous streams aim at, for a model of `size` numbers.

        All streams use the same fragments, so the largest group decides for all. `split_model` may give fewer, since it
        rounds their length up.
        """
        if self.fragment is not None:
            return -(-size // self.fragment)
        # In a large model the count grows with the square root of the size, in multiples of the largest group.
        large_count = isqrt(FRAGMENTS * size // LARGE_FRAGMENT) // self.largest_group * self.largest_group
        count = max(min(FRAGMENTS, size // FEWEST_NUMBERS), large_count, 1)
        # Each owner has a fragment in flight all the time, which should be a small part of the model.
        count = max(count, min(FEWEST_OWNED * self.largest_group, size // FEWEST_OWNED_NUMBERS))
        # While a slow stream has a fragment in flight, the fast streams within it cannot average that fragment.
        count = max(count, min(FEWEST_NESTED * self._largest_outer_group, size // FEWEST_NESTED_NUMBERS))
        # Round up, so that all members of the largest group own equally many.
        return count + -count % self.largest_group

    def split_model(self, size: int) -> list[slice]:
        """Return the fragments of a model of `size` numbers; only the last one may be shorter than the first."""
        count = self.count_fragments(size)
        length = -(-size // count)
        if length > _ALIGNMENT * count * FRAGMENTS:  # only if rounding up leaves the last fragment nearly whole
            length += -length % _ALIGNMENT
        return cut_fragments(size, self.fragment or length)


def cut_fragments(size: int, length: int) -> list[slice]:
    """Return the slices that cut `size` numbers into fragments of `length`; the last one may be shorter."""
    return [slice(start, min(start + length, size)) for start in range(0, size, length)]
