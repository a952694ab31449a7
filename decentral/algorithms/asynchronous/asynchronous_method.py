"""Base of asynchronous methods and mixers: nodes step at their own pace and measure how stale their inputs are.

Staleness is counted in the node's own steps: 0 if something arrived since its previous step. (The difference to the
sender's step count grows without bound if speeds differ.) With `max_delay` a node waits rather than use something
older. There is no deadlock: a node only waits for neighbors that began their step earlier.

The papers assume that staleness is bounded. Without `max_delay` it is not: a node may stand still while the others make
s steps, and its old model would then undo these. So if s exceeds `max_slowdown`, the others go on without the node, and
what it sends late counts 1 / s, which costs them about one step. Each method says how.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Annotated, Any, ClassVar

from pydantic import Field

from decentral.algorithms.mixers.mixer import ASYNCHRONOUS_TRAFFIC
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import FINAL_PUSH, Arrival, Peer

ALWAYS_FRESH = 2**62
STALENESS_BINS = 128
"""Number of bins of a staleness histogram; the last one includes everything older."""


@dataclass
class Arrivals:
    """What a node records of its neighbors' messages."""

    staleness: list[int]  # histogram: number of uses at an age of 0, 1, 2, ... steps
    came: dict[int, int]  # by neighbor, the step at which its newest push arrived; ALWAYS_FRESH after its final push
    sent: dict[int, int] = field(default_factory=dict, kw_only=True)  # by neighbor, its own step of that push

    def count_steps(self, sender: int, arrival: Arrival, peer: Peer) -> tuple[int, int]:
        """Return the steps of this node and of the sender since the push before a new one, each at least 1."""
        steps = max(peer.round - self.came.get(sender, -1), 1)
        if sender in self.came and sender not in self.sent:  # older checkpoints lack `sent`
            return steps, steps
        return steps, max(arrival.step - self.sent.get(sender, -1), 1)

    def record_arrivals(self, arrivals: Mapping[int, Arrival], peer: Peer) -> None:
        """Record the step at which pushes of neighbors have arrived."""
        for sender, arrival in arrivals.items():
            self.came[sender] = ALWAYS_FRESH if arrival.step == FINAL_PUSH else peer.round
            self.sent[sender] = arrival.step

    def record_staleness(self, age: int) -> None:
        """Count the use of something that is `age` steps old."""
        index = min(max(age, 0), STALENESS_BINS - 1)
        while len(self.staleness) <= index:
            self.staleness.append(0)
        self.staleness[index] += 1


@dataclass(frozen=True, kw_only=True)
class StalenessLimits:
    """Options and bookkeeping of a method or a mixer whose nodes have no common rounds."""

    is_asynchronous: ClassVar[bool] = True
    staleness_counts: ClassVar[str | None] = "a node's own steps since it arrived"

    max_delay: Annotated[int | None, Field(ge=0)] = None
    """Maximum staleness, in steps of the node. Beyond it, the node waits for a newer message. null means no bound."""
    max_slowdown: Annotated[int | None, Field(ge=1)] = 12
    """Threshold for stragglers. If a node is more than this many times slower than the others, or pauses for this many
    of their steps, they continue without it and discount its late messages. null, or any `max_delay`, gives the paper's
    recursion."""

    @property
    def slowdown_limit(self) -> float:
        """`max_slowdown`; infinite if there is none, or if nodes wait for slow ones."""
        return inf if self.max_slowdown is None or self.max_delay is not None else self.max_slowdown

    @property
    def never_waits(self) -> bool:
        """Whether a node goes on stepping without news of its neighbors."""
        return self.max_delay is None

    def compute_discount(self, slowdown: float) -> float:
        """Return the factor on what a node sends that was `slowdown` times slower than the others."""
        return 1 / slowdown if slowdown > self.slowdown_limit else 1.0

    def find_leaders(self, state: Arrivals, arrivals: Mapping[int, Arrival], peer: Peer) -> list[int]:
        """Return the senders that have left this node behind; call it before `record_arrivals`."""
        counts = {sender: state.count_steps(sender, arrival, peer) for sender, arrival in arrivals.items()}
        return [sender for sender, (steps, theirs) in counts.items() if theirs > self.slowdown_limit * steps]

    def has_stale_neighbor(self, state: Arrivals, peer: Peer) -> bool:
        """Return whether a neighbor's newest push is older than `max_delay`, or none has arrived yet."""
        if self.max_delay is None:
            return False
        return any(state.came.get(j, -1) < peer.round - self.max_delay for j in peer.row().sources)

    def forget(self, state: Any, neighbor: int) -> None:
        state.came.pop(neighbor, None)
        state.sent.pop(neighbor, None)

    def resume(self, state: Any, peer: Peer) -> None:
        """Count final pushes of the last segment as arrived now: their senders step again."""
        state.came = {sender: peer.round if step == ALWAYS_FRESH else step for sender, step in state.came.items()}

    def staleness(self, state: Any) -> list[int]:
        histogram: list[int] = [*state.staleness]
        return histogram


@dataclass(slots=True)
class AsynchronousState(Arrivals, State):
    """The State of an asynchronous method with a step of its own."""


@dataclass(frozen=True, kw_only=True)
class AsynchronousMethod(StalenessLimits, Algorithm):
    """A method whose nodes have no common rounds."""

    def describe_traffic(self, nodes: int) -> str:  # noqa: ARG002
        return ASYNCHRONOUS_TRAFFIC
