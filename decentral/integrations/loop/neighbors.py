"""Gossip of any tensors from an ordinary script, by the object that `decentral.neighbors` returns.

`ProgramPeer` has the operations as coroutines. `Neighbors` offers them as blocking methods, each of which runs one
coroutine to its end in the caller's thread.
"""

from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, Concatenate, Generic, NamedTuple, ParamSpec, Self, cast

import torch

from decentral.errors import ConfigError, LostNeighborError
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.programs.peer import ProgramPeer
from decentral.runtime.programs.running import Rounds
from decentral.runtime.programs.values import V

P = ParamSpec("P")


class Work(NamedTuple, Generic[V]):
    """A call that is under way; `wait()` returns its result, once the neighbors' messages have come."""

    wait: Callable[[], V]


def _wait_for(
    call: Callable[Concatenate[ProgramPeer, P], Coroutine[Any, Any, V]],
) -> Callable[Concatenate["Neighbors", P], V]:
    """Turn a coroutine method of `ProgramPeer` into a blocking method of `Neighbors`, with the same docstring."""

    @wraps(call)
    def run(self: "Neighbors", /, *args: P.args, **kwargs: P.kwargs) -> V:
        return self.run(call(self.peer, *args, **kwargs))

    return run


class Neighbors:
    """This rank's links to its neighbors, as returned by `decentral.neighbors`.

    It has the methods of `ProgramPeer`, which are called without `await`. The links are closed by `close`, at the end
    of a `with` block, or by `decentral.shutdown`.
    """

    def __init__(
        self, peer: ProgramPeer, driver: RankDriver, explain: Callable[[LostNeighborError], LostNeighborError]
    ) -> None:
        self.peer = peer
        self._driver = driver
        self._explain = explain  # adds to an error why the neighbor is gone
        self.weights = peer.weights
        self.generator = peer.generator
        self._round = 0  # the driver's next round; each exchange takes one
        self._is_closed = False

    mix = _wait_for(ProgramPeer.mix)
    exchange = _wait_for(ProgramPeer.exchange)
    track = _wait_for(ProgramPeer.track)
    agree = _wait_for(ProgramPeer.agree)
    gather = _wait_for(ProgramPeer.gather)

    def start_mix(self, value: V, name: str = "") -> Work[V]:
        """Start `mix` without blocking. The caller may modify `value` immediately."""
        pending = self.run(self.peer.start_mix(value, name))
        return Work(lambda: self.run(pending.wait()))

    def start_exchange(self, value: V, name: str = "") -> Work[dict[int, V]]:
        """Start `exchange` without blocking. The caller may modify `value` immediately."""
        pending = self.run(self.peer.start_exchange(value, name))
        return Work(lambda: self.run(pending.wait()))

    @property
    def bytes_sent(self) -> int:
        """The bytes that this rank has sent so far, including headers."""
        return self._driver.bytes_sent[self.peer.node]

    def run(self, coroutine: Coroutine[Any, Any, V], generator: torch.Generator | None = None) -> V:
        """Run a coroutine of `peer` to completion. If it fails partway through, the links are closed."""
        rounds = Rounds(coroutine, generator)
        if self._is_closed and not rounds.is_over:
            raise ConfigError("the links to these neighbors are closed; call decentral.neighbors again, on all ranks")
        try:
            self._round = rounds.run_on_rank(self._driver, self._round)
        except BaseException as error:
            self.close(graceful=False)
            if isinstance(error, LostNeighborError):
                raise self._explain(error) from None
            raise
        return cast(V, rounds.result)

    def close(self, *, graceful: bool = True) -> None:
        """Close the links. If `graceful` is true, wait for pending calls first."""
        if not self._is_closed:
            self._is_closed = True
            self._driver.close(graceful=graceful)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.close(graceful=kind is None)
