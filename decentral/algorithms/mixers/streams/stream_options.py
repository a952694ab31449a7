"""What free-running streams and those on a fixed schedule have in common."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import isqrt
from typing import Annotated, Any, ClassVar, Self

from pydantic import Field

from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.mixers.streams.groups import Groups, Stream, Width, build_streams, color_streams
from decentral.compression.stream_code_table import FULL_BITS
from decentral.config.options import InFile, Internal
from decentral.interface.guarantees import Guarantee, Limits
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology

FRAGMENTS, FEWEST_NUMBERS = 32, 1024
"""Fragments of a model by default, unless they would have fewer numbers than this."""
LARGE_FRAGMENT = 1 << 20
"""Numbers beside which a fragment's messages cost little. Larger fragments grow in number as they do in size."""
_ALIGNMENT = 256  # numbers; kernels are fastest on whole blocks
FEWEST_OWNED, FEWEST_OWNED_NUMBERS = 8, 1 << 17
"""Fragments of each member of a group, unless they would have fewer numbers than this."""
FEWEST_NESTED, FEWEST_NESTED_NUMBERS = 4, 256
"""The same for a group that contains another one."""


@dataclass(frozen=True, kw_only=True)
class StreamOptions:
    """Options of both mixers, and of `streaming`."""

    groups: Annotated[str | Sequence[Any], InFile(Groups)] = "cliques"
    """The streams: cliques that cover the graph or those of its plan, its edges, or a list of groups of neighbors,
    which may overlap. A group is a list of nodes, or `{nodes: [0, 4], bits: 4}`."""
    bits: Width | None = None
    """Bits of a number in a message, besides one scale for each block. Below 16, differences are sent. With auto, each
    stream fits bits, messages and window to its links. By default 16; auto for free-running streams of a plan."""
    fragment: Annotated[int | None, Field(ge=1)] = None
    """Numbers in a fragment; by default a 32nd of the model, but about 1,000 at least. From 32 M parameters on, size
    and number grow alike. A group gets eight for each member, down to 131,072 numbers; one that contains another gets
    four, down to 256. A fixed schedule keeps to a 32nd, and takes smaller fragments if it needs more."""
    outer_momentum: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """mu: Nesterov's momentum on a node's way between two averages of a fragment."""
    outer_lr: Annotated[float, Field(gt=0)] = 1.0
    """eta: size of that outer step. Any other than 1 takes the memory of one more model."""


@dataclass(frozen=True, kw_only=True)
class StreamMixer(StreamOptions, Mixer):
    """Base of the mixers that stream."""

    limits: ClassVar[Limits] = dict.fromkeys((Guarantee.ROUNDING, Guarantee.ERROR_FEEDBACK), "has `bits` instead")
    mixing: ClassVar[MatrixKind] = "symmetric"
    uses_weights: ClassVar[bool] = False

    streams: Internal[tuple[Stream, ...]] = field(default=(), repr=False)
    """Those of all nodes, set by `for_topology`."""
    grows_momentum: Internal[bool] = False
    """Whether the outer momentum begins smaller, if `outer_lr` is 1."""
    spares: Internal[tuple[tuple[int, int], ...] | None] = field(default=None, repr=False)
    """Links that no stream uses while all nodes live; None unless the streams are a plan's, which may change."""

    def for_topology(self, graph: Topology) -> Self:
        plan = graph.plan if self.groups == "cliques" and self.is_asynchronous else None
        streams = build_streams(graph, self.groups, self.bits or (FULL_BITS if plan is None else "auto"))
        return replace(self, streams=streams, spares=None if plan is None else tuple(plan.spares))

    @cached_property
    def adapts(self) -> bool:
        """Whether some stream does."""
        return any(stream.adapts for stream in self.streams)

    @property
    def has_outer_step(self) -> bool:
        """Whether the outer step changes anything."""
        return self.outer_lr != 1 or self.outer_momentum > 0

    @property
    def largest_group(self) -> int:
        """Its number of members."""
        return max((len(stream.members) for stream in self.streams), default=1)

    @cached_property
    def _largest_outer_group(self) -> int:
        """The members of the largest group that contains another one, as that across two sites does; or 0."""
        groups = [{*stream.members} for stream in self.streams if len(stream.members) > 1]
        return max((len(outer) for outer in groups if len(outer) > 2 and any(g < outer for g in groups)), default=0)

    @cached_property
    def _phases(self) -> dict[int, float]:
        colors = color_streams(self.streams)
        return {index: color / len(colors) for color, by_node in enumerate(colors) for index in by_node.values()}

    def find_streams(self, node: int) -> dict[int, Stream]:
        """Return the streams of which a node is a member, by their index in `streams`."""
        return {index: stream for index, stream in enumerate(self.streams) if node in stream.members}

    def find_phase(self, stream: int) -> float:
        """Return the share of the model at which a stream's first pass begins.

        A node has a fragment in one exchange at a time, so its streams begin far apart. Streams of one color, such as
        the rows of a grid, begin together, and so all keep clear of the columns. Pairs that open later are spread by
        multiples of the golden ratio.
        """
        return self._phases.get(stream, stream * 0.618 % 1)

    def count_fragments(self, size: int) -> int:
        """Return the number of fragments of a model of `size` numbers."""
        if self.fragment is not None:
            return -(-size // self.fragment)
        large = isqrt(FRAGMENTS * size // LARGE_FRAGMENT) // self.largest_group * self.largest_group
        count = max(min(FRAGMENTS, size // FEWEST_NUMBERS), large, 1)
        # Each owner has a fragment in flight all the time, which should be a small part of the model.
        count = max(count, min(FEWEST_OWNED * self.largest_group, size // FEWEST_OWNED_NUMBERS))
        # Fast streams within a slow one cannot average those fragments.
        count = max(count, min(FEWEST_NESTED * self._largest_outer_group, size // FEWEST_NESTED_NUMBERS))
        return count + -count % self.largest_group  # so that its members own equally many

    def split_model(self, size: int) -> list[slice]:
        """Return the fragments of a model of `size` numbers; only the last one may be shorter than the first."""
        count = self.count_fragments(size)
        length = -(-size // count)
        if length > _ALIGNMENT * count * FRAGMENTS:  # so that the last one is hardly shorter
            length += -length % _ALIGNMENT
        return cut_fragments(size, self.fragment or length)


def cut_fragments(size: int, length: int) -> list[slice]:
    """Return the slices that cut `size` numbers into fragments of `length`; the last one may be shorter."""
    return [slice(start, min(start + length, size)) for start in range(0, size, length)]
