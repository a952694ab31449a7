"""The lockstep driver with virtual time, for methods that communicate by exchanges and collectives.

Time does not change what such a method receives. So the lockstep driver computes the models as it does without time,
and each effect moves its node's clock on the side. For that, each step is wrapped in a coroutine that passes its
effects on to the lockstep driver. The clocks are `VirtualTime.now_s`; nodes wait for each other only in effects, and
not at the end of a round.

`experiment/preparation/simulated_driver.py` chooses this driver. Runs that survive outages use
`SurvivingRoundSimulator`; here, a message that never arrives raises `DeadlockError`.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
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
    Now,
    Post,
)
from decentral.interface.tree_hops import TreeHops
from decentral.runtime.drivers.driver import FinishedStep, GradientFunction, Step, advance_step, resolve_members
from decentral.runtime.drivers.lockstep import DeadlockError, ExchangeId, LockstepDriver
from decentral.runtime.simulator.buckets import BucketTimes, fill_buckets, reduce_buckets
from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.transport.frames import count_frame_bytes


@dataclass
class _Collective:
    """When each member so far has joined a collective, and its seconds once a member has computed them."""

    joined: list[BucketTimes] = field(default_factory=list)
    seconds: float | None = None


class ExchangeSimulator(LockstepDriver):
    """Lockstep driver that also computes when, in virtual time, each computation, exchange and collective ends."""

    def __init__(self, gradients: Sequence[GradientFunction], time: VirtualTime) -> None:
        super().__init__(gradients)
        self._time = time
        self.time_all_reduce = time.all_reduce_s
        self._arrivals_s: dict[tuple[int, int, ExchangeId], float] = {}  # by sender, receiver and exchange
        self._collective_counts: Counter[int] = Counter()  # collectives that each node has begun in this round
        self._collectives: dict[tuple[tuple[int, ...], int], _Collective] = {}  # by members and number in the round
        self._buckets: dict[int, BucketTimes] = {}  # of each node's last gradient in this round

    def read_clock(self) -> float:
        return self._time.elapsed_s

    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        self._collective_counts.clear()
        self._collectives.clear()
        self._buckets.clear()
        timed_steps = {node: self._time_step(step, node) for node, step in steps.items()}
        return super().advance(timed_steps, round)

    async def _time_step(self, step: Step, node: int) -> Tensor:
        """Run a step unchanged, and move its node's clock with each effect."""
        answer: object = None
        with closing(step):
            while not isinstance(effect := advance_step(step, answer), FinishedStep):
                answer = await self._time_effect(node, effect)
        return effect.loss

    async def _time_effect(self, node: int, effect: Effect[Any]) -> object:
        """Await the lockstep driver's answer to an effect, and move the node's clock to the effect's end."""
        now_s = self._time.now_s
        answer: object
        match effect:
            case Computation():
                answer = await effect
                began_s = now_s[node]
                now_s[node] = self._time.finite_gradient_end_s(node, began_s, effect)
                self._buckets[node] = fill_buckets(began_s, now_s[node], self._time.buckets)
            case Exchange() | Mix():
                exchange_id = self._time_departures(node, effect.messages)
                answer = await effect
                self._wait_for_arrivals(node, effect.messages, exchange_id)
            case Post():
                self._time_departures(node, effect.messages)
                answer = await effect
            case Collect() if effect.ticket in self._posted:  # else it is from a checkpoint, and has arrived
                posted = self._posted[effect.ticket]
                answer = await effect
                self._wait_for_arrivals(node, posted.messages, posted.exchange_id)
            case AllReduce():
                members = resolve_members(effect, node, len(self.hosted_nodes))
                collective = self._join_collective(node, members, effect.of_gradient)
                answer = await effect
                if collective.seconds is None:
                    began_s = max(times.first_s for times in collective.joined)
                    collective.seconds = self._time.run_all_reduce(members, effect.x.nbytes, began_s)
                bucket_s = self._time.all_reduce_s(members, effect.x.nbytes // self._time.buckets)
                self._buckets[node] = reduce_buckets(collective.joined, collective.seconds, bucket_s)
                now_s[node] = self._buckets[node].last_s
            case TreeHops(packing=packing, sizes=sizes):
                joined = self._join_collective(node, self.hosted_nodes, of_gradient=True).joined
                await effect
                answer = None
                whole_s = sum(self._time.tree_sum_s(packing, nbytes) for nbytes in sizes if nbytes)
                bucket_s = sum(
                    self._time.tree_sum_s(packing, nbytes // self._time.buckets) for nbytes in sizes if nbytes
                )
                now_s[node] = reduce_buckets(joined, whole_s, bucket_s).last_s
            case Gather():
                joined = self._join_collective(node, self.hosted_nodes).joined
                answer = await effect
                gather_s = self._time.all_gather_s(self.hosted_nodes, count_frame_bytes(effect.payload))
                now_s[node] = max(times.last_s for times in joined) + gather_s
            case Now():
                answer = now_s[node]
            case _:
                answer = await effect
        return answer

    def _join_collective(self, node: int, members: tuple[int, ...], of_gradient: bool = False) -> _Collective:
        """Add a node to its next collective, and return that collective."""
        now_s = self._time.now_s[node]
        first_s = self._buckets[node].first_s if of_gradient and node in self._buckets else now_s
        collective = self._collectives.setdefault((members, self._collective_counts[node]), _Collective())
        collective.joined.append(BucketTimes(first_s, now_s))
        self._collective_counts[node] += 1
        return collective

    def _time_departures(self, node: int, messages: ExchangeMessages) -> ExchangeId:
        """Compute when the messages of the exchange that a node is about to post arrive; return the exchange's id."""
        exchange_id = self._round, self._exchange_counts[node]  # the id that `LockstepDriver._post` will give it
        nbytes = count_frame_bytes(messages.like)
        # Each node begins with the receiver after itself. In a common order, all would queue at the same receiver.
        for receiver in sorted(messages.to, key=lambda receiver: (receiver < node, receiver)):
            transfer = self._time.transfer(node, receiver, nbytes, self._time.now_s[node])
            self._arrivals_s[node, receiver, exchange_id] = transfer.arrivals_s[0]
            self.bytes_sent[node] += (transfer.tries - 1) * nbytes  # the base class counts the first try
        return exchange_id

    def _wait_for_arrivals(self, node: int, messages: ExchangeMessages, exchange_id: ExchangeId) -> None:
        """Move a node's clock to the arrival of the last message of an exchange, unless the node is later."""
        arrivals_s = [self._arrivals_s.pop((sender, node, exchange_id)) for sender in messages.sources]
        if inf in arrivals_s:
            sender = messages.sources[arrivals_s.index(inf)]
            raise DeadlockError(f"node {node} waits forever for node {sender}: one of the two is down")
        self._time.now_s[node] = max([self._time.now_s[node], *arrivals_s])
