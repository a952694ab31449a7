"""Exchanges and collectives in virtual time, computed beside the lockstep simulator, which computes the models."""

from collections.abc import Mapping
from contextlib import closing
from math import inf
from typing import Any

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
from decentral.runtime.drivers.driver import FinishedStep, Simulator, Step, advance_step, resolve_members
from decentral.runtime.drivers.lockstep import DeadlockError, LockstepDriver
from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.transport.frames import HEADER_BYTES, payload_bytes


class ExchangeSimulator(Simulator):
    """Lockstep simulator of a method that exchanges, with the virtual time of its effects."""

    def __init__(self, driver: LockstepDriver, time: VirtualTime) -> None:
        self.hosted_nodes = driver.hosted_nodes
        self.bytes_sent = driver.bytes_sent
        self._driver = driver
        self._time = time
        self.time_all_reduce = time.all_reduce_s
        self._began: dict[int, int] = {}  # exchanges by each node, in this round
        self._arrivals: dict[tuple[int, int, tuple[int, int]], float] = {}  # by sender, receiver, (round, exchange)
        self._posted: dict[Ticket, tuple[ExchangeMessages, tuple[int, int]]] = {}
        self._sums: dict[tuple[tuple[int, ...], int], list[float]] = {}  # when each node began, by members and number
        self._reduced: dict[int, int] = {}  # collectives by each node, in this round

    def read_clock(self) -> float:
        return self._time.elapsed_s

    def finish_exchanges(self) -> None:
        self._driver.finish_exchanges()

    def close(self) -> None:
        self._driver.close()

    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        self._began, self._reduced = dict.fromkeys(self.hosted_nodes, 0), dict.fromkeys(self.hosted_nodes, 0)
        self._sums.clear()
        return self._driver.advance({node: self._time_step(step, node, round) for node, step in steps.items()}, round)

    async def _time_step(self, step: Step, node: int, round: int) -> Tensor:
        answer: object = None
        with closing(step):
            while not isinstance(effect := advance_step(step, answer), FinishedStep):
                answer = await self._time_effect(node, effect, round)
        return effect.loss

    async def _time_effect(self, node: int, effect: Effect[Any], round: int) -> object:
        """Let the lockstep driver answer an effect, and move the node's clock to its end."""
        now_s = self._time.now_s
        nodes = self.hosted_nodes
        answer: Any
        match effect:
            case Computation():
                answer = await effect
                now_s[node] = self._time.finite_gradient_end_s(node, now_s[node], effect)
            case Exchange() | Mix():
                exchange = self._send(node, effect.messages, round)
                answer = await effect
                self._wait(node, effect.messages, exchange)
            case Post():
                exchange = self._send(node, effect.messages, round)
                answer = await effect
                self._posted[answer] = effect.messages, exchange
            case Collect() if effect.ticket in self._posted:  # else it is from a checkpoint, and has arrived
                answer = await effect
                self._wait(node, *self._posted.pop(effect.ticket))
            case AllReduce():
                members = resolve_members(effect, node, len(nodes))
                began_s = self._join(node, members)
                answer = await effect
                now_s[node] = max(began_s) + self._time.all_reduce_s(members, effect.x.nbytes)
            case Gather():  # as the second half of an all-reduce, which spreads one part of each node
                began_s = self._join(node, nodes)
                answer = await effect
                nbytes = len(nodes) * (HEADER_BYTES + payload_bytes(effect.payload))
                now_s[node] = max(began_s) + self._time.all_reduce_s(nodes, nbytes) / 2
            case _:
                answer = await effect
        return answer

    def _join(self, node: int, members: tuple[int, ...]) -> list[float]:
        """Begin a collective; return the times at which its members began, to which the later ones add theirs."""
        began_s = self._sums.setdefault((members, self._reduced[node]), [])
        began_s.append(self._time.now_s[node])
        self._reduced[node] += 1
        return began_s

    def _send(self, node: int, messages: ExchangeMessages, round: int) -> tuple[int, int]:
        """Record when a node's messages arrive; return the round and the number of their exchange."""
        exchange = round, self._began[node]
        self._began[node] += 1
        nbytes = HEADER_BYTES + payload_bytes(messages.like)
        # Each node begins with the receiver after itself. In one order, all would queue at one line after another.
        for receiver in sorted(messages.to, key=lambda receiver: (receiver < node, receiver)):
            found = self._time.transfer(node, receiver, nbytes, self._time.now_s[node])
            self._arrivals[node, receiver, exchange] = found.arrivals_s[0]
            self.bytes_sent[node] += (found.tries - 1) * nbytes  # the lockstep driver counts the first try
        return exchange

    def _wait(self, node: int, messages: ExchangeMessages, exchange: tuple[int, int]) -> None:
        arrivals_s = [self._arrivals.pop((sender, node, exchange)) for sender in messages.sources]
        if inf in arrivals_s:
            sender = messages.sources[arrivals_s.index(inf)]
            raise DeadlockError(f"node {node} waits for ever for node {sender}: one of the two is down")
        self._time.now_s[node] = max([self._time.now_s[node], *arrivals_s])
