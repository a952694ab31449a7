"""Dry run of one node, which counts what it would send. Its effects are answered without data, neighbors or memory.

The code that will run thus predicts its own bytes, and which messages overlap with the computation of a gradient.
"""

from collections import deque
from dataclasses import dataclass, field
from math import inf

import torch
from torch import Tensor

from decentral.interface.peer import (
    AllReduce,
    Collect,
    Computation,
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
from decentral.runtime.pieces import LARGE_BYTES, PIECE_BYTES, PIECES_IN_FLIGHT
from decentral.runtime.transport.frames import HEADER_BYTES, payload_bytes
from decentral.runtime.transport.payload_checks import kind_of


@dataclass(slots=True)
class ExchangeRecord:
    """An exchange, recorded in the round in which it began."""

    receivers: int  # number of nodes that it sends to
    sources: int  # number of nodes that it waits for
    frame_bytes: int  # of each message, header included
    distinct_messages: int  # one message to several nodes is encoded once
    overlapped_gradients: int | None = None  # gradients computed before it is collected; None if it never is
    outlives_round: bool = False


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


class DryRun:
    """Answers the effects of one node's steps with tensors of the meta device, which have no data.

    Args:
        nodes: number of nodes of the run.
    """

    def __init__(self, nodes: int) -> None:
        self.bytes_sent = 0
        self.max_frame_bytes = 0  # bytes, header included
        self.max_held_bytes = 0  # of one message at a time; less than its frame if it goes in pieces
        self.rounds: list[RoundRecord] = []
        self._nodes = nodes
        self._gradients = 0  # in all rounds
        self._echoes: deque[Message] = deque()
        self._posted: dict[Ticket, tuple[ExchangeMessages, ExchangeRecord, int]] = {}

    def advance(self, step: Step) -> None:
        """Run one step to its end."""
        answer: object = None
        self.rounds.append(RoundRecord())
        while not isinstance(effect := advance_step(step, answer), FinishedStep):
            match effect:
                case Computation(at=at):
                    self._gradients += 1
                    self.rounds[-1].gradients += 1
                    answer = effect.imitate(LossAndGradient(torch.empty((), device="meta"), torch.empty_like(at)))
                case Exchange(messages=messages):
                    answer = self._collect(self._post(messages))
                case Post(messages=messages):
                    answer = self._post(messages)
                case Collect(ticket=ticket):
                    answer = self._collect(ticket)
                case Mix(messages=messages, x=x):
                    before = self.max_held_bytes
                    self._collect(self._post(messages))
                    if x.nbytes > LARGE_BYTES:
                        self.max_held_bytes = max(before, PIECES_IN_FLIGHT * PIECE_BYTES)
                    answer = None
                case AllReduce():
                    answer = self._all_reduce(effect)
                case Gather(payload=payload):
                    answer = self._gather(payload)
                case Push(to=to, like=like):
                    self._record(like, receivers=len(to), distinct=min(len(to), 1))
                    answer = None
                case Poll():
                    answer = {}
                case Send(to=to, payload=payload):
                    self._record(payload, receivers=1, distinct=1)
                    self._echoes.append(Message(to, kind_of(payload, effect.kinds, to), payload))
                    answer = None
                case Receive(wait=False) | Receive(kinds=(_, *_)):  # as if neighbors sent the same back
                    answer = self._receive(effect)
                case Respond():  # what a responder sends depends on the links, not on the steps
                    answer = None
                case Now():
                    answer = 0.0
                case _:
                    raise TypeError(f"a dry run does not answer {type(effect).__name__}")
        for _, exchange, _ in self._posted.values():
            exchange.outlives_round = True

    def _receive(self, effect: Receive) -> Message | None:
        if self._echoes:
            return self._echoes.popleft()
        if not effect.wait or effect.until_s < inf:
            return None
        return Message(0, 0, effect.kinds[0])

    def _record(self, like: Payload, receivers: int, distinct: int, sources: int = 0) -> ExchangeRecord:
        """Count messages as they are sent."""
        size = HEADER_BYTES + payload_bytes(like)
        self.bytes_sent += receivers * size
        self.max_frame_bytes, self.max_held_bytes = max(self.max_frame_bytes, size), max(self.max_held_bytes, size)
        exchange = ExchangeRecord(receivers, sources, size, distinct)
        self.rounds[-1].exchanges.append(exchange)
        return exchange

    def _post(self, messages: ExchangeMessages) -> Ticket:
        exchange = self._record(messages.like, len(messages.to), len(messages.distinct_payloads), len(messages.sources))
        ticket = Ticket()
        self._posted[ticket] = messages, exchange, self._gradients
        return ticket

    def _collect(self, ticket: Ticket) -> dict[int, Payload]:
        messages, exchange, gradients = self._posted.pop(ticket)
        exchange.overlapped_gradients = self._gradients - gradients
        return dict.fromkeys(messages.sources, messages.like)

    def _all_reduce(self, effect: AllReduce) -> Tensor:
        member_count = self._nodes if effect.among is None else len(effect.among)
        self.bytes_sent += all_reduce_bytes(effect.x, member_count)
        self.rounds[-1].all_reduces.append(AllReduceRecord(effect.x.nbytes, member_count))
        return effect.x

    def _gather(self, payload: Payload) -> dict[int, Payload]:
        self.bytes_sent += gather_bytes(payload, self._nodes)
        self.rounds[-1].gathers.append(GatherRecord(HEADER_BYTES + payload_bytes(payload), self._nodes))
        return dict.fromkeys(range(self._nodes), payload)
