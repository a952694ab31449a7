"""The timeline of one rank: what it spent its time on, as spans on its own clock.

Wrappers around links, driver, objective and optimizer record the spans; a run without a timeline has no wrappers. The
spans of the last rounds stay in memory, and `experiment/tracing` writes them to a file when the run ends.
"""

from collections import deque
from collections.abc import Callable, Iterator
from time import perf_counter_ns
from typing import Literal, NamedTuple, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")

DEFAULT_ROUNDS = 200
"""Default number of rounds to keep."""

Category = Literal[
    "round",
    "forward",
    "backward",
    "local step",
    "encode",
    "send",
    "wait",
    "poll",
    "mix",
    "all-reduce",
    "gather",
    "evaluate",
    "exchange",
    "serve",
]
"""What a rank spends its time on. Spans nest in `round`, except `evaluate`, which is between rounds, and `exchange`,
which lasts from the first send to the last arrival, whatever the rank does meanwhile. In an asynchronous run a round
is a step of the node, `poll` checks for messages without waiting, and `serve` follows the node's last step.
"""


class Span(NamedTuple):
    """A time that a rank spent on one activity. Times are those of `perf_counter_ns`."""

    category: Category
    round: int  # for an exchange, the round in which it began
    began_ns: int
    ended_ns: int
    neighbor: int = -1  # the other node of a send, wait or poll; -1 for none
    sequence: int = -1  # index of an exchange in its round; of a send or wait, in its round and for this neighbor
    total_bytes: int = 0  # for a send: bytes sent to the neighbor so far, with headers
    message: int | None = None  # in asynchronous runs: number of the message at both ends, used instead of the sequence


class Timeline:
    """Spans of one rank, added by one thread.

    Args:
        node: node of this rank.
        rounds: number of last rounds to keep.
    """

    def __init__(self, node: int, rounds: int = DEFAULT_ROUNDS) -> None:
        self.node = node
        self.began_ns = perf_counter_ns()
        self.round = 0
        self.rounds_seen = 0  # number of rounds begun so far
        self.current_spans: list[Span] = []  # since the current round began; read only
        self.links: dict[int, str] = {}  # name of the transport to each neighbor
        # Bytes of messages and pushes by neighbor, counted by the threads that send them.
        self.pushed_bytes: dict[int, int] = {}
        self._spans_by_round = deque([self.current_spans], maxlen=rounds)

    @property
    def dropped_rounds(self) -> int:
        """Number of rounds that were recorded but not kept."""
        return self.rounds_seen - min(self.rounds_seen, self._spans_by_round.maxlen or 0)

    def begin_round(self, round: int) -> None:
        """Begin a round. Spans recorded before the first round count as part of it."""
        if self.rounds_seen:
            self.current_spans = []
            self._spans_by_round.append(self.current_spans)
        self.rounds_seen += 1
        self.round = round

    def record(self, category: Category, began_ns: int, ended_ns: int) -> None:
        """Record a span of the current round by its category and times."""
        self.current_spans.append(Span(category, self.round, began_ns, ended_ns))

    def add_span(self, span: Span) -> None:
        """Add a complete span to the current round."""
        self.current_spans.append(span)

    def spans(self) -> Iterator[Span]:
        """Yield the kept spans in the order in which they ended."""
        for spans in self._spans_by_round:
            yield from spans

    def time_calls(self, category: Category, work: Callable[P, R]) -> Callable[P, R]:
        """Wrap a function so that each call is recorded as a span."""

        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            began = perf_counter_ns()
            try:
                return work(*args, **kwargs)
            finally:
                self.record(category, began, perf_counter_ns())

        return call
