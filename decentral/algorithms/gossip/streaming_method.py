"""Base of the methods that stream."""

from dataclasses import dataclass
from typing import Any, ClassVar

from decentral.algorithms.gossip.gossip import Gossip
from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.mixers.streams.free_running import PacingOptions, Streams
from decentral.algorithms.mixers.streams.stream_options import StreamOptions
from decentral.config.resolved_methods import given

ALL_REDUCE = "all-reduce"
"""What labels call one group of all nodes."""


@dataclass(frozen=True, kw_only=True)
class StreamingMethod(PacingOptions, StreamOptions, Gossip):
    """A method whose groups average fragments while the nodes step, and which ends with one merged model."""

    mixer_class: ClassVar[type[Mixer]] = Streams
    ends_with_merge: ClassVar[bool] = True

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [options.name, cls.describe_groups(options, graph), *given(options, "bits")]

    @classmethod
    def describe_groups(cls, options: Any, graph: str) -> str:
        """Return a label's words for the groups of a section, given those for its topology."""
        if not isinstance(options.groups, str):
            return ALL_REDUCE if len(options.groups) == 1 else f"{len(options.groups)} groups"
        if options.groups == "edges":
            return f"{graph} edges"
        return ALL_REDUCE if graph.split()[:1] == ["complete"] else graph
