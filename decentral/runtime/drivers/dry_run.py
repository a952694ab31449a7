"""A dry run of one node, which counts what the node would send. Predictions of a run's traffic and time use it.

The method's own code runs, but its effects are answered without data, neighbors or memory. The records show its bytes,
and which exchanges overlap with the computation of a gradient.
"""

from collections import deque
from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentral.interface.peer import (
    AllReduce,
    Collect,
    Computation,
    Effect,
    Exchange,
    ExchangeMessages,
    Gather,
    LossAndGradient,
    Message,
    Mix,
    Now,
    Payload,
    Poll,
    Post,
    Push,
    Receive,
    Respond,
    Send,
    Ticket,
)
from decentral.runtime.drivers.driver import FinishedStep, Step, advance_step, all_reduce_bytes, gather_bytes
from decentral.runtime.pieces import LARGE_BYTES, PIECES_IN_FLIGHT, choose_piece_bytes, count_joined
from decentral.runtime.transport.frames import count_frame_bytes
from decentral.runtime.transport.payload_checks import kind_of


@dataclass(slots=True)
class ExchangeRecord:
    """An exchange, recorded in the round in which it began."""

    receivers: int  # number of nodes that it sends to
    sources: int  # number of nodes that it waits for
    frame_bytes: int  # of each message, header included
    distinct_messages: int  # one message to several nodes is encoded once
    overlapped_gradients: int | None = None  # gradients computed before it is collected; None if it never is
    outlives_round: bool = False  # whether it is still under way when its step ends


@dataclass(frozen=True, slots=True)
class AllReduceRecord:
    """A mean over nodes by all-reduce."""

    vector_bytes: int
    nodes: int


@dataclass(frozen=True, slots=True)
class GatherRecord:
    """A gather, which brings each node's message to every node."""

    frame_bytes: int  # of each message, header included
    nodes: int


@dataclass(slots=True)
class RoundRecord:
    """Computation and communication of a node in one round."""

    gradients: int = 0
    exchanges: list[ExchangeRecord] = field(default_factory=list)
    all_reduces: list[AllReduceRecord] = field(default_factory=list)
    gathers: list[GatherRecord] = field(default_factory=list)

    @property
    def bytes_sent(self) -> int:
        """Bytes sent to neighbors, without all-reduces and gathers."""
        return sum(exchange.receivers * exchange.frame_bytes for exchange in self.exchanges)


class _PostedExchange(NamedTuple):
    """An exchange that has been begun and not yet collected."""

    messages: ExchangeMessages
    record: ExchangeRecord
    gradients_before: int  # gradients that the node had computed when it began the exchange


class DryRun:
    """Answers the effects of one node's steps with tensors of the meta device, which have no data.

    Args:
        nodes: number of nodes of the run.
        device_type: on which they would compute.

    Attributes:
        bytes_sent: in all steps so far, headers included.
        max_frame_bytes: size of the largest message, header included.
        max_held_bytes: the most that is held of one message at a time; less than its frame if it goes in pieces.
        rounds: one record for each step so far.
    """

    def __init__(self, nodes: int, device_type: str = "cpu") -> None:
        self.bytes_sent = 0
        self.max_frame_bytes = 0
        self.max_held_bytes = 0
        self.rounds: list[RoundRecord] = []
        self._nodes = nodes
        self._device_type = device_type
        self._gradients = 0  # in all rounds
        self._echoes: deque[Message] = deque()  # each sent message, as if its receiver had sent it back
        self._posted: dict[Ticket, _PostedExchange] = {}

    def advance(self, step: Step) -> None:
        """Run one step to its end."""
        answer: object = None
        self.rounds.append(RoundRecord())
        while not isinstance(effect := advance_step(step, answer), FinishedStep):
            answer = self._answer(effect)
        for posted in self._posted.values():
            posted.record.outlives_round = True

    def _answer(self, effect: Effect[Any]) -> object:
        match effect:
            case Computation(at=at):
                self._gradients += 1
                self.rounds[-1].gradients += 1
                return effect.imitate(LossAndGradient(torch.empty((), device="meta"), torch.empty_like(at)))
            case Exchange(messages=messages):
                return self._collect(self._post(messages))
            case Post(messages=messages):
                return self._post(messages)
            case Collect(ticket=ticket):
                return self._collect(ticket)
            case Mix(messages=messages, x=x):
                held_before = self.max_held_bytes
                self._collect(self._post(messages))
                if x.nbytes > LARGE_BYTES:  # a large vector is mixed in pieces
                    message_bytes = choose_piece_bytes(self._device_type) * count_joined(x.nbytes, self._device_type)
                    self.max_held_bytes = max(held_before, min(PIECES_IN_FLIGHT * message_bytes, x.nbytes))
                return None
            case AllReduce():
                return self._all_reduce(effect)
            case Gather(payload=payload):
                return self._gather(payload)
            case Push(to=to, like=like):
                self._record(like, receivers=len(to), distinct=min(len(to), 1))
                return None
            case Poll():
                return {}
            case Send(to=to, payload=payload):
                self._record(payload, receivers=1, distinct=1)
                self._echoes.append(Message(to, kind_of(payload, effect.kinds, to), payload))
                return None
            case Receive() if effect.kinds or not effect.wait:
                return self._receive(effect)
            case Respond():  # what a responder sends depends on the links, not on the steps
                return None
            case Now():
                return 0.0
            case _:
                raise TypeError(f"a dry run does not support the effect {type(effect).__name__}")

    def _receive(self, effect: Receive) -> Message | None:
        """Return the echo of a sent message. Without one, make a message up if the step would wait for ever."""
        if self._echoes:
            return self._echoes.popleft()
        if not effect.wait or effect.until_s < inf:
            return None
        return Message(0, 0, effect.kinds[0])

    def _record(self, like: Payload, receivers: int, distinct: int, sources: int = 0) -> ExchangeRecord:
        """Count a message of the shapes of `like` to each of `receivers` nodes; return the new record of the round."""
        size = count_frame_bytes(like)
        self.bytes_sent += receivers * size
        self.max_frame_bytes = max(self.max_frame_bytes, size)
        self.max_held_bytes = max(self.max_held_bytes, size)
        exchange = ExchangeRecord(receivers, sources, size, distinct)
        self.rounds[-1].exchanges.append(exchange)
        return exchange

    def _post(self, messages: ExchangeMessages) -> Ticket:
        exchange = self._record(messages.like, len(messages.to), len(messages.distinct_payloads), len(messages.sources))
        ticket = Ticket()
        self._posted[ticket] = _PostedExchange(messages, exchange, self._gradients)
        return ticket

    def _collect(self, ticket: Ticket) -> dict[int, Payload]:
        posted = self._posted.pop(ticket)
        posted.record.overlapped_gradients = self._gradients - posted.gradients_before
        return dict.fromkeys(posted.messages.sources, posted.messages.like)

    def _all_reduce(self, effect: AllReduce) -> Tensor:
        member_count = self._nodes if effect.among is None else len(effect.among)
        self.bytes_sent += all_reduce_bytes(effect.x, member_count)
        self.rounds[-1].all_reduces.append(AllReduceRecord(effect.x.nbytes, member_count))
        return effect.x

    def _gather(self, payload: Payload) -> dict[int, Payload]:
        self.bytes_sent += gather_bytes(payload, self._nodes)
        self.rounds[-1].gathers.append(GatherRecord(count_frame_bytes(payload), self._nodes))
        return dict.fromkeys(range(self._nodes), payload)
