"""What free-running streams and those on a fixed schedule have in common."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Annotated, Any, ClassVar, Self

from pydantic import Field

from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.mixers.streams.groups import Groups, Stream, Width, build_streams
from decentral.config.options import InFile, Internal
from decentral.interface.guarantees import Guarantee, Limits
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology

FRAGMENTS = 32
"""Fragments of a model by default, unless they would be smaller or larger than this:"""
FEWEST_NUMBERS, MOST_BYTES = 1024, 1 << 20
FEWEST_OWNED, FEWEST_NESTED_NUMBERS = 4, 256
"""Fragments of each member of a group that contains another group, unless they would have fewer numbers than this."""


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
    """Numbers in a fragment; by default a 32nd of the model, but about 1,000 at least, and 1 MB at most as sent.
    A group that contains another one gets four for each member, down to 256 numbers. A fixed schedule has neither
    that nor an upper limit, and takes smaller fragments if it needs more."""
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
        streams = build_streams(graph, self.groups, self.bits or (16 if plan is None else "auto"))
        return replace(self, streams=streams, spares=None if plan is None else tuple(plan.spares))

    @cached_property
    def adapts(self) -> bool:
        """Whether some stream does."""
        return any(stream.adapts for stream in self.streams)

    @property
    def largest_group(self) -> int:
        """Its number of members."""
        return max((len(stream.members) for stream in self.streams), default=1)

    @cached_property
    def _largest_outer_group(self) -> int:
        """The members of the largest group that contains another one, as that across two sites does; or 0."""
        groups = [{*stream.members} for stream in self.streams if len(stream.members) > 1]
        return max((len(outer) for outer in groups if len(outer) > 2 and any(g < outer for g in groups)), default=0)

    def split_model(self, size: int) -> list[slice]:
        """Return the fragments of a model of `size` numbers; only the last one may be shorter than the first."""
        most = MOST_BYTES * 8 // max((stream.bits for stream in self.streams), default=16)
        count = max(min(FRAGMENTS, size // FEWEST_NUMBERS), -(-size // most), 1)
        # Each owner of a slow stream has a fragment in flight all the time, which the fast ones within cannot average.
        count = max(count, min(FEWEST_OWNED * self._largest_outer_group, size // FEWEST_NESTED_NUMBERS))
        count += -count % self.largest_group  # so that its members own equally many
        length = self.fragment or -(-size // count)
        return [slice(start, min(start + length, size)) for start in range(0, size, length)]
