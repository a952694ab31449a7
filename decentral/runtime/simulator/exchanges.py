"""Exchanges and collectives in virtual time, computed beside the lockstep simulator, which computes the models."""

from collections.abc import Generator, Mapping
from math import inf
from typing import Any, cast

from torch import Tensor

from decentral.interface.peer import (
    AllReduce,
    Collect,
    Computation,
    Effect,
    Exchange,
    ExchangeMessages,
    Gather,
    Mix,
    Post,
    Ticket,
)
from decentral.runtime.drivers.driver import Simulator, Step, resolve_members
from decentral.runtime.drivers.lockstep import DeadlockError, LockstepDriver
from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.transport.frames import HEADER_BYTES, payload_bytes


class ExchangeSimulator(Simulator):
    """Lockstep simulator of a method that exchanges, with the virtual time of its effects."""

    def __init__(self, driver: LockstepDriver, time: VirtualTime) -> None:
        self.hosted_nodes, self.bytes_sent = driver.hosted_nodes, driver.bytes_sent
        self._driver, self._time = driver, time
        self._began: dict[int, int] = {}  # exchanges by each node, in this round
        self._arrivals: dict[tuple[int, int, tuple[int, int]], float] = {}  # by sender, receiver, (round, exchange)
        self._posted: dict[Ticket, tuple[ExchangeMessages, tuple[int, int]]] = {}
        self._sums: dict[tuple[tuple[int, ...], int], list[float]] = {}  # when each node began, by members and number
        self._reduced: dict[int, int] = {}  # collectives by each node, in this round

    def read_clock(self) -> float:
        return self._time.elapsed_s

    def close(self) -> None:
        self._driver.close()

    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        self._began, self._reduced = dict.fromkeys(self.hosted_nodes, 0), dict.fromkeys(self.hosted_nodes, 0)
        self._sums.clear()
        return self._driver.advance({node: self._time_step(step, node, round) for node, step in steps.items()}, round)

    def _time_step(self, step: Step, node: int, round: int) -> Step:
        timed_step = cast(Any, self._run_timed(step, node, round))
        timed_step.__qualname__ = getattr(step, "__qualname__", "step")  # errors name it
        return cast(Step, timed_step)

    def _run_timed(self, step: Step, node: int, round: int) -> Generator[Effect[Any], Any, Tensor]:
        answer: Any = None
        try:
            while True:
                try:
                    effect = step.send(answer)
                except StopIteration as done:
                    return cast(Tensor, done.value)
                pending = self._begin_effect(node, effect, round)
                answer = yield effect
                self._end_effect(node, effect, answer, pending)
        finally:
            step.close()

    def _begin_effect(self, node: int, effect: Effect[Any], round: int) -> Any:
        """Record what a node sends and what it waits for."""
        now_s = self._time.now_s[node]
        if isinstance(effect, AllReduce | Gather):
            nodes = len(self.hosted_nodes)
            members = resolve_members(effect, node, nodes) if isinstance(effect, AllReduce) else tuple(range(nodes))
            key = members, self._reduced[node]
            self._reduced[node] += 1
            self._sums.setdefault(key, []).append(now_s)
            return key
        messages = _messages_of(effect)
        if messages is None:
            return None
        exchange = round, self._began[node]
        self._began[node] += 1
        nbytes = HEADER_BYTES + payload_bytes(messages.like)
        for receiver in messages.to:
            found = self._time.transfer(node, receiver, nbytes, now_s)
            self._arrivals[node, receiver, exchange] = found.arrivals_s[0]
            self.bytes_sent[node] += (found.tries - 1) * nbytes  # the lockstep driver counts the first try
        return messages, exchange

    def _end_effect(self, node: int, effect: Effect[Any], answer: Any, pending: Any) -> None:
        match effect:
            case Computation():
                self._time.now_s[node] = self._time.finite_gradient_end_s(node, self._time.now_s[node], effect)
            case Post():
                self._posted[answer] = pending
            case Collect(ticket=ticket):
                self._wait(node, *self._posted.pop(ticket))
            case Exchange() | Mix():
                self._wait(node, *pending)
            case AllReduce(x=x):
                members, _ = pending
                self._time.now_s[node] = max(self._sums[pending]) + self._time.all_reduce_s(members, x.nbytes)
            case Gather(payload=payload):  # as the second half of an all-reduce, which spreads one part of each node
                members, _ = pending
                nbytes = len(members) * (HEADER_BYTES + payload_bytes(payload))
                self._time.now_s[node] = max(self._sums[pending]) + self._time.all_reduce_s(members, nbytes) / 2

    def _wait(self, node: int, messages: ExchangeMessages, exchange: tuple[int, int]) -> None:
        arrivals_s = [self._arrivals.pop((sender, node, exchange)) for sender in messages.sources]
        if inf in arrivals_s:
            sender = messages.sources[arrivals_s.index(inf)]
            raise DeadlockError(f"node {node} waits for ever for node {sender}: one of the two is down")
        self._time.now_s[node] = max([self._time.now_s[node], *arrivals_s])


def _messages_of(effect: Effect[Any]) -> ExchangeMessages | None:
    """Return the messages that an effect sends; None if it sends none."""
    if isinstance(effect, Exchange | Post):
        return effect.messages
    if isinstance(effect, Mix):
        return ExchangeMessages.broadcast((effect.x,), effect.row.to, effect.row.sources)
    return None
