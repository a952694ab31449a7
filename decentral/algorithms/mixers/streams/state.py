"""What a node of free-running streams keeps, all in main memory. Between two segments no fragment is in flight."""

from dataclasses import dataclass, field
from typing import ClassVar

from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import Arrivals
from decentral.algorithms.mixers.streams.adaptation import Adaptation
from decentral.algorithms.mixers.streams.messages import Head, Numbers
from decentral.algorithms.mixers.streams.outer_momentum import OuterMomentum
from decentral.algorithms.mixers.streams.pace import Pace
from decentral.algorithms.mixers.streams.pass_watch import PassWatch
from decentral.algorithms.mixers.streams.shadow import Shadow


@dataclass(slots=True)
class Hold:
    """An exchange that has a fragment of the node in flight."""

    owner: int
    request: Head
    began_s: float
    steps: int  # of the node, at that time

    @property
    def rank(self) -> tuple[float, int, int]:
        """The place in the order of all exchanges; that of the stream which has waited longest comes first."""
        return self.request.turn_s, self.request.stream, self.owner


@dataclass(slots=True)
class Offer(Hold):
    """At a member: the snapshot that awaits the owner's reply."""

    numbers: Numbers  # q_i
    leap: Tensor | None  # (n,) the outer step, which reaches the model with the reply
    copies: bool
    is_void: bool = False  # whether the model has been replaced since, or a later exchange copies the fragment


@dataclass(slots=True)
class OwnerPoll(Hold):
    """At the owner: the members' answers so far."""

    awaited: list[int]
    deadline_s: float
    answers: dict[int, Head] = field(default_factory=dict)
    offers: list[Numbers] = field(default_factory=list)


@dataclass(slots=True)
class StreamState:
    """Of one stream. Lists have an entry for each fragment."""

    reference: Tensor | None  # (d,) r; None at 16 bits
    tags: list[int]  # two members have the same reference if they have the same tag
    turns_s: list[float]  # time of the last exchange from which no other stream kept a member
    present: list[int] = field(default_factory=list)  # the members that were neither late nor dead when last seen
    queue: list[int] = field(default_factory=list)  # the fragments that the node then owns, the next one first
    tried: dict[int, tuple[int, float]] = field(default_factory=dict)  # `Pace.news` and time of their last requests
    polls: int = 0  # under way
    adaptation: Adaptation | None = None
    moves: int = 0  # how often the node has left the group
    moved_s: float = 0.0  # when it last did


@dataclass(slots=True)
class StreamsState(Arrivals):
    """Of the node. Dicts are by fragment, unless they say otherwise."""

    pace: Pace = field(default_factory=Pace)
    momentum: OuterMomentum | None = None
    streams: dict[int, StreamState] = field(default_factory=dict)  # by index; empty until the first step
    averaged_s: list[float] = field(default_factory=list)  # when each fragment's last average began
    pending: dict[int, Tensor] = field(default_factory=dict)  # (n,) changes that the model gets after the step
    sources: dict[tuple[int, int], None] = field(default_factory=dict)  # streams and owners of those, as a set
    holds: dict[int, Hold] = field(default_factory=dict)
    overdue: dict[int, Offer] = field(default_factory=dict)  # offers to owners that are late, which hold nothing up
    waiting: list[Hold] = field(default_factory=list)  # requests that are not answered yet
    partners: dict[tuple[int, int], int] = field(default_factory=dict)  # by stream and member that has left it
    requests: int = 0  # the number of the last one
    averages: int = 0  # of fragments, in which the node has taken part
    averages_at_step: int = 0  # the same at the end of the last step
    catches_up: bool = False  # whether the changes since then bring it far, after a pause
    is_replaced: bool = False  # whether the model is, and the shadow has yet to follow
    pass_watch: PassWatch = field(default_factory=PassWatch)
    fragment: int = 0  # numbers in one
    shadow: Shadow | None = None  # of this segment
    room: int = 0  # exchanges without a snapshot for which there is memory until the next step

    is_volatile: ClassVar[bool] = True  # another thread changes it

    def drop_exchanges(self) -> None:
        """Give up all exchanges in flight, and forget what is known of the neighbors, which may have gone on since."""
        self.holds.clear()
        self.overdue.clear()
        self.waiting.clear()
        self.partners.clear()
        for stream in self.streams.values():
            stream.polls = 0
        for number, neighbor in [*self.pace.neighbors.items()]:
            self.pace.meet(number, neighbor.heard_s)

    def rewind(self, now_s: float) -> None:
        """Move all times back by as much as the clock has gone back: a loaded state may come from an earlier run."""
        pace = self.pace
        lists = [self.averaged_s, *(stream.turns_s for stream in self.streams.values())]
        heard_s = [neighbor.heard_s for neighbor in pace.neighbors.values()]
        if (back_s := max([*heard_s, *map(max, lists)]) - now_s) > 0:
            for times_s in lists:
                times_s[:] = [time_s - back_s for time_s in times_s]
            pace.stood_until_s -= back_s
            for stream in self.streams.values():
                stream.moved_s -= back_s
            for neighbor in pace.neighbors.values():
                neighbor.heard_s -= back_s
                neighbor.late_until_s -= back_s

    @property
    def is_outdated(self) -> bool:
        """Whether most fragments have yet to catch up after a standstill."""
        return 2 * sum(map(self.pace.is_outdated, self.averaged_s)) > len(self.averaged_s)
