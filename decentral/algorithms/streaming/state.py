"""The state of one node of asynchronous streams, all of it in CPU memory.

The node's own thread and the responder's threads both change it, one at a time. Checkpoints store these classes and
fields by name. Between two segments of a run, no fragment is in flight.
"""

from dataclasses import dataclass, field
from typing import ClassVar

from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import Arrivals
from decentral.algorithms.streaming.adaptation import Adaptation
from decentral.algorithms.streaming.messages import Head, Numbers
from decentral.algorithms.streaming.outer_momentum import OuterMomentum
from decentral.algorithms.streaming.pace import Pace
from decentral.algorithms.streaming.pass_watch import PassWatch
from decentral.algorithms.streaming.shadow import Shadow


@dataclass(slots=True)
class Hold:
    """A node's record of one exchange. While it is in `StreamsState.holds`, no other exchange gets its fragment."""

    owner: int
    request: Head  # with which the owner began the exchange
    began_s: float  # when this record was made
    steps: int  # that the node had taken by then

    @property
    def rank(self) -> tuple[float, int, int]:
        """The key by which all nodes sort exchanges alike. The exchange whose fragment has waited longest is first."""
        return self.request.turn_s, self.request.stream, self.owner


@dataclass(slots=True)
class Offer(Hold):
    """An exchange as a member sees it: the member has answered the request, and awaits the owner's reply."""

    numbers: Numbers  # the encoded snapshot, which the member will subtract from the mean
    leap: Tensor | None  # (n,) the outer step, which reaches the model with the reply
    copies: bool  # whether the member is out of date, and asked for the others' mean without sending its numbers
    is_void: bool = False  # whether to ignore the reply: the model was replaced, or a later exchange copies


@dataclass(slots=True)
class OwnerPoll(Hold):
    """An exchange as its owner sees it: the owner has sent the request, and collects the members' answers."""

    awaited: list[int]  # the members that have not answered yet
    deadline_s: float  # when the owner goes on without them
    answers: dict[int, Head] = field(default_factory=dict)  # by member
    offers: list[Numbers] = field(default_factory=list)  # the numbers of those answers that had any


@dataclass(slots=True)
class StreamState:
    """What a node keeps for one of its streams."""

    reference: Tensor | None  # (d,) the stream's last mean, to which differences are sent; None at 16 bits
    tags: list[int]  # by fragment, a name of its reference: members with equal tags have equal references
    turns_s: list[float]  # by fragment, the time of its last exchange after which no member asked for an early rank
    present: list[int] = field(default_factory=list)  # the members that were neither late nor dead when last seen
    queue: list[int] = field(default_factory=list)  # the fragments that the node owns among those, the next one first
    tried: dict[int, tuple[int, float]] = field(default_factory=dict)  # `Pace.news` and time of a fragment's request
    missed: dict[int, int] = field(default_factory=dict)  # by fragment, the requests declined since the node's offer
    polls: int = 0  # exchanges under way that the node owns
    adaptation: Adaptation | None = None  # None unless the stream has `bits: auto`
    moves: int = 0  # how often the node has left the group
    moved_s: float = 0.0  # when the node last left the group


@dataclass(slots=True)
class StreamsState(Arrivals):
    """The state of the mixer `Streams` at one node. Dicts are by fragment, unless their comment says otherwise."""

    pace: Pace = field(default_factory=Pace)
    momentum: OuterMomentum | None = None
    streams: dict[int, StreamState] = field(default_factory=dict)  # by index; empty until the first step
    averaged_s: list[float] = field(default_factory=list)  # when each fragment's last average began
    pending: dict[int, Tensor] = field(default_factory=dict)  # (n,) changes that the model gets after the step
    # The set of (stream, owner) whose exchanges have ended here since the model last got its changes.
    sources: dict[tuple[int, int], None] = field(default_factory=dict)
    holds: dict[int, Hold] = field(default_factory=dict)  # the exchanges in flight
    overdue: dict[int, Offer] = field(default_factory=dict)  # offers to late owners, which no longer block the fragment
    waiting: list[Hold] = field(default_factory=list)  # requests that are not answered yet
    # By (stream, member that has left its group): the node with which that member now forms a pair.
    partners: dict[tuple[int, int], int] = field(default_factory=dict)
    requests: int = 0  # the number of the last request that the node has sent
    averages: int = 0  # how many averages of a fragment the node has taken part in
    averages_at_step: int = 0  # the value of `averages` at the end of the last step
    catches_up: bool = False  # whether the pending changes move the model far, as they do after a pause
    is_replaced: bool = False  # whether the model has got other weights, which the shadow does not have yet
    pass_watch: PassWatch = field(default_factory=PassWatch)
    fragment: int = 0  # the length of a fragment, in numbers
    shadow: Shadow | None = None  # built anew in each segment, and never saved
    room: int = 0  # for how many exchanges without a snapshot there is memory until the next step

    is_volatile: ClassVar[bool] = True  # other threads change this state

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
        """Shift all stored times back so that none lies after `now_s`. A loaded state has an earlier run's times."""
        pace = self.pace
        fragment_times_s = [self.averaged_s, *(stream.turns_s for stream in self.streams.values())]
        heard_s = [neighbor.heard_s for neighbor in pace.neighbors.values()]
        back_s = max([*heard_s, *map(max, fragment_times_s)]) - now_s
        if back_s > 0:
            for times_s in fragment_times_s:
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
