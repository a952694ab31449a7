"""Lets the first rank of a node alone evaluate, save and decide, in a training loop that all of its ranks run."""

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum, auto
from typing import TypeVar

from decentral.errors import (
    ConfigError,
    DecentralError,
    ExcludedNodeError,
    LostMeetingError,
    LostNeighborError,
    build_error,
)
from decentral.runtime.transport.groups.node_ranks import NodeRanks

T = TypeVar("T")
_PLACE = "the wait for its first rank"
_RECOVERABLE = {kind.__name__: kind for kind in (ExcludedNodeError, LostMeetingError)}
"""Errors after which a loop goes on. Their exit code does not tell them from others."""


class _Outcome(IntEnum):
    DONE = auto()
    FAILED = auto()
    NEEDS_SNAPSHOT = auto()


@dataclass(frozen=True)
class FirstRank:
    """All ranks of a node call each method together. In a node of one rank, and in a simulator, nothing is sent."""

    ranks: NodeRanks

    def decide(self, number: float) -> float:
        """Return the first rank's number."""
        return number if self.ranks.size == 1 else self.ranks.agree(_PLACE, number)[0][0]

    def run(self, action: Callable[[], object]) -> None:
        """Call `action` on the first rank, while the others wait. Its DecentralError is raised on all ranks."""
        self.save(lambda _: action(), lambda: None)

    def save(self, action: Callable[[Callable[[], T]], object], take_snapshot: Callable[[], T]) -> None:
        """Do as `run` does with `action(take_snapshot)`. Whenever that takes a snapshot, the other ranks do so too."""
        if self.ranks.size == 1:
            action(take_snapshot)
        elif self.ranks.is_first:
            self._act(action, take_snapshot)
        else:
            self._wait(take_snapshot)

    def _act(self, action: Callable[[Callable[[], T]], object], take_snapshot: Callable[[], T]) -> None:
        def take_together() -> T:
            self.decide(_Outcome.NEEDS_SNAPSHOT)
            return take_snapshot()

        try:
            action(take_together)
        except DecentralError as error:
            with suppress(LostNeighborError):
                self.decide(_Outcome.FAILED)
                described = [type(error).__name__, str(error), error.exit_code]
                self.ranks.broadcast_bytes(_PLACE, json.dumps(described).encode())
            raise
        self.decide(_Outcome.DONE)

    def _wait(self, take_snapshot: Callable[[], object]) -> None:
        while (outcome := self.decide(0)) == _Outcome.NEEDS_SNAPSHOT:
            with suppress(ConfigError):  # a state that cannot be saved; the first rank decides what follows
                take_snapshot()
        if outcome == _Outcome.FAILED:
            kind, text, exit_code = json.loads(self.ranks.broadcast_bytes(_PLACE, b""))
            error = _RECOVERABLE[kind](text) if kind in _RECOVERABLE else build_error(text, exit_code)
            error.echo = True
            raise error
