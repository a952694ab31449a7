"""The lockstep simulator runs all nodes in one process, round by round. It is the reference for every other driver.

Each node is advanced until it awaits an effect. Then every effect that can be answered is answered, in ascending order
of nodes, and so on until all steps have ended. A message is received by the exchange with the same id as the exchange
that sent it, as with the header of a real frame.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch import Tensor

from decentral.errors import DecentralError
from decentral.interface.peer import (
    AllReduce,
    Collect,
    Computation,
    Effect,
    Exchange,
    ExchangeMessages,
    Gather,
    Gradient,
    LossAndGradient,
    Mix,
    Now,
    Payload,
    Post,
    Receive,
    Send,
    Ticket,
    first_tensors,
    weighted_sum,
)
from decentral.interface.tree_hops import TreeHops
from decentral.runtime.drivers.driver import (
    PENDING,
    FinishedStep,
    GradientFunction,
    Simulator,
    Step,
    advance_step,
    all_reduce_bytes,
    gather_bytes,
    mean_of,
    mixed_communication_error,
    resolve_members,
)
from decentral.runtime.drivers.joint_mixing import JointMixing
from decentral.runtime.drivers.simulated_hops import run_stage
from decentral.runtime.drivers.simulated_messages import ReceivedPayload, SimulatedMessages, poison_
from decentral.runtime.transport.frames import count_frame_bytes
from decentral.runtime.transport.payload_checks import check_alike, check_untouched, copy_views, versions

MAX_NAMED_NODES = 5
"""Maximum number of nodes that a `DeadlockError` names."""

ExchangeId = tuple[int, int]
"""The round in which an exchange began, and how many exchanges its node had begun before in that round."""


class DeadlockError(DecentralError):
    """No node can go on; the message names what each node waits for."""


class _SentPayload(NamedTuple):
    """A posted payload, with what `check_untouched` needs to see whether its sender has changed it since."""

    payload: Payload
    versions: tuple[int, ...]  # when it was posted
    copy: Payload  # the same tensors, but copies of those that are views


@dataclass(slots=True)
class _PostedExchange:
    """An exchange that a node has begun and not yet collected."""

    node: int
    messages: ExchangeMessages
    sent: list[_SentPayload]  # the payloads that the node must not change before it collects
    exchange_id: ExchangeId


def _set_idle_nodes_aside(
    waiting: dict[int, Effect[Any]], idle: dict[int, Effect[Any]], answered: Iterable[Effect[Any]]
) -> None:
    """Move nodes that have found no message from `waiting` to `idle`, and the receivers of `answered` sends back.

    So the hop of a token takes the same time among any number of nodes.
    """
    for node in [node for node, effect in waiting.items() if isinstance(effect, Receive)]:
        idle[node] = waiting.pop(node)
    for effect in answered:
        if isinstance(effect, Send) and effect.to in idle:
            waiting[effect.to] = idle.pop(effect.to)


class LockstepDriver(Simulator):
    """Simulator that advances all nodes round by round, without virtual time.

    Args:
        gradients: for each node, the function that answers its computations.
        poison: whether to overwrite every answer with NaN once its step has ended, to catch a method that keeps an
            alias of an answer.

    Attributes:
        compute_jointly: answers `Gradient` for several nodes at once, given each node's point; by default each node's
            own function answers.
    """

    compute_jointly: Callable[[Mapping[int, Tensor]], Mapping[int, LossAndGradient]] | None = None

    def __init__(self, gradients: Sequence[GradientFunction], poison: bool = False) -> None:
        super().__init__(gradients)
        self._poison = poison
        self._to_poison: list[Tensor] = []
        self._received: list[ReceivedPayload] = []  # in this round, by exchanges and gathers
        self._in_flight: dict[tuple[int, int, ExchangeId], Payload] = {}  # by sender, receiver and exchange
        self._round = 0
        self._exchange_counts: dict[int, int] = {}  # exchanges that each node has begun in this round
        self._posted: dict[Ticket, _PostedExchange] = {}
        self._has_posted = False  # whether any node has ever begun an exchange
        self._mix_tickets: dict[int, Ticket] = {}  # by node, the exchange of its last `Mix`
        self._messages = SimulatedMessages(self.hosted_nodes, poison)
        self._joint_mixing = JointMixing()

    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        try:
            losses = self._run_round(steps, round)
        except BaseException:
            self.close()  # a later round would take this round's messages for its own
            raise
        finally:
            for step in steps.values():
                step.close()
        self._check_unchanged()
        self._poison_answers()
        return losses

    def _run_round(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        self._round = round
        self._exchange_counts = dict.fromkeys(self.hosted_nodes, 0)
        losses: dict[int, Tensor] = {}
        waiting: dict[int, Effect[Any]] = {}
        idle: dict[int, Effect[Any]] = {}  # nodes that wait with an empty inbox
        answers: dict[int, object] = dict.fromkeys(sorted(steps))  # None starts a coroutine
        while answers:
            begun: dict[int, Effect[Any]] = {}
            for node, answer in answers.items():
                effect = advance_step(steps[node], answer)
                if isinstance(effect, FinishedStep):
                    losses[node] = effect.loss
                else:
                    begun[node] = effect
            joint = self._answer_jointly(begun)
            waiting |= {node: self._begin(node, effect) for node, effect in begun.items() if node not in joint}
            single = self._answer_all(waiting)
            answers = joint | single
            if (waiting or idle) and not answers:
                raise DeadlockError(f"round {round}: {self._describe_waiting(waiting | idle)}")
            answered = [waiting.pop(node) for node in single]
            if self._messages.is_used:
                _set_idle_nodes_aside(waiting, idle, answered)
        self._check_all_received()
        return losses

    def _answer_jointly(self, begun: Mapping[int, Effect[Any]]) -> dict[int, object]:
        """Return the answers, by node, to those new effects that take less time together than one by one."""
        answers: dict[int, object] = {}
        mixes = {node: effect for node, effect in begun.items() if type(effect) is Mix}
        if mixes and self._mix_jointly(mixes):
            answers = dict.fromkeys(mixes)
        if self.compute_jointly is not None:
            points = {node: effect.at for node, effect in begun.items() if type(effect) is Gradient}
            if len(points) > 1:
                gradients = self.compute_jointly(points)
                self._mark_for_poison(*(answer.gradient for answer in gradients.values()))
                answers |= gradients
        return answers

    def _mix_jointly(self, mixes: Mapping[int, Mix]) -> bool:
        """Mix without messages if these nodes are in the same exchange, and have no other neighbors in it."""
        is_one_exchange = len({self._exchange_counts[node] for node in mixes}) == 1
        if self._messages.is_used or not is_one_exchange or not self._joint_mixing.mix_(mixes):
            return False
        self._has_posted = True
        nbytes = count_frame_bytes((next(iter(mixes.values())).x,))
        for node, effect in mixes.items():
            self._exchange_counts[node] += 1
            self.bytes_sent[node] += len(effect.row.to) * nbytes
        return True

    def _begin(self, node: int, effect: Effect[Any]) -> Effect[Any]:
        """Send the messages of an exchange, and return the effect that remains to be answered."""
        if isinstance(effect, Exchange):
            return Collect(self._post(node, effect.messages))
        if isinstance(effect, Mix):
            self._mix_tickets[node] = self._post(node, effect.messages)
        return effect

    def _answer_all(self, waiting: Mapping[int, Effect[Any]]) -> dict[int, object]:
        """Return the answers, by node, to all awaited effects that can be answered now."""
        answers = {node: self._answer(node, waiting[node]) for node in sorted(waiting)}
        answered = {node: answer for node, answer in answers.items() if answer is not PENDING}
        return answered | self._answer_all_reduces(waiting) | self._answer_gathers(waiting) | self._answer_hops(waiting)

    def _answer(self, node: int, effect: Effect[Any]) -> object:
        """Return the answer to an effect of one node, or PENDING."""
        match effect:
            case Receive(wait=True):
                return self._messages.take(node, effect) or PENDING
            case Computation():
                answer = effect.ask(self._gradients[node])
                if isinstance(answer, LossAndGradient):
                    self._mark_for_poison(answer.gradient)
                return answer
            case Post(messages=messages):
                return self._post(node, messages)
            case Collect(ticket=ticket):
                return self._collect(node, ticket)
            case Mix():
                return self._mix(node, effect)
            case AllReduce() | Gather() | TreeHops():  # answered for all members at once
                return PENDING
            case Send():
                self._send(node, effect)
                return None
            case Now():
                return 0.0
            case _:
                raise TypeError(f"the lockstep driver does not support the effect {type(effect).__name__}")

    def _send(self, node: int, effect: Send) -> None:
        if self._has_posted:
            raise mixed_communication_error(node)
        message, nbytes = self._messages.build_message(node, effect)
        self._messages.deliver(effect.to, message)
        self.bytes_sent[node] += nbytes

    def _post(self, node: int, messages: ExchangeMessages) -> Ticket:
        """Begin an exchange: put copies of a node's payloads in flight."""
        if self._messages.is_used:
            raise mixed_communication_error(node)
        exchange_id = self._round, self._exchange_counts[node]
        self._exchange_counts[node] += 1
        for receiver, payload in messages.to.items():
            check_alike(payload, messages.like, node, receiver)
            self._in_flight[node, receiver, exchange_id] = tuple(tensor.clone() for tensor in payload)
        self.bytes_sent[node] += len(messages.to) * count_frame_bytes(messages.like)
        ticket = Ticket()
        self._has_posted = True
        sent = [_SentPayload(payload, versions(payload), copy_views(payload)) for payload in messages.frozen_payloads]
        self._posted[ticket] = _PostedExchange(node, messages, sent, exchange_id)
        return ticket

    def _collect(self, node: int, ticket: Ticket) -> Any:
        """End an exchange and return its payloads by sender; return PENDING if a sender has not posted yet."""
        if ticket not in self._posted and ticket.received is not None:  # from a checkpoint
            return ticket.received
        posted = self._posted[ticket]
        if self._list_missing_senders(node, posted):
            return PENDING
        for sent in posted.sent:
            check_untouched(sent.payload, sent.versions, node, sent.copy)
        del self._posted[ticket]
        sources = sorted({*posted.messages.sources})
        received = {sender: self._in_flight.pop((sender, node, posted.exchange_id)) for sender in sources}
        for sender, payload in received.items():
            check_alike(payload, posted.messages.like, sender, node)
        self._mark_for_poison(*(tensor for payload in received.values() for tensor in payload))
        self._received += [ReceivedPayload(node, payload, versions(payload)) for payload in received.values()]
        return received

    def finish_exchanges(self) -> None:
        for ticket, posted in self._posted.items():
            if not self._list_missing_senders(posted.node, posted):
                sources = sorted(posted.messages.sources)
                ticket.received = {j: self._in_flight[j, posted.node, posted.exchange_id] for j in sources}

    def _mix(self, node: int, effect: Mix) -> object:
        received = self._collect(node, self._mix_tickets[node])
        if received is PENDING:
            return PENDING
        weighted_sum(effect.row.weights, first_tensors(node, effect.x, received), out=effect.x)
        return None

    def _check_all_received(self) -> None:
        """Raise if a message was not received: on a real link, its sender would wait in vain."""
        if not self._in_flight:
            return
        expected = {
            (j, posted.node, posted.exchange_id) for posted in self._posted.values() for j in posted.messages.sources
        }
        for sender, receiver, (round, sequence) in self._in_flight.keys() - expected:
            raise RuntimeError(
                f"node {sender} sent node {receiver} a message that it does not receive (exchange {sequence} of round "
                f"{round}); a row of the mixing matrix must list its node's receivers in `to`, and its senders in "
                "`sources`"
            )

    def _list_missing_senders(self, node: int, posted: _PostedExchange) -> list[int]:
        return [
            sender for sender in posted.messages.sources if (sender, node, posted.exchange_id) not in self._in_flight
        ]

    def _answer_all_reduces(self, waiting: Mapping[int, Effect[Any]]) -> dict[int, object]:
        """Return the mean, by node, for each group whose members all wait in an all-reduce."""
        vectors_by_group: dict[tuple[int, ...], dict[int, Tensor]] = {}
        for node, effect in sorted(waiting.items()):
            if isinstance(effect, AllReduce):
                vectors_by_group.setdefault(resolve_members(effect, node, len(self.hosted_nodes)), {})[node] = effect.x
        answers: dict[int, object] = {}
        for members, vectors in vectors_by_group.items():
            if len(vectors) == len(members):
                answers |= self._average_among(vectors)
        return answers

    def _average_among(self, vectors: Mapping[int, Tensor]) -> dict[int, Tensor]:
        mean = mean_of([*vectors.values()])
        for node in vectors:
            self.bytes_sent[node] += all_reduce_bytes(mean, len(vectors))
        copies = {node: mean.clone() for node in vectors}
        self._mark_for_poison(*copies.values())
        return copies

    def _answer_gathers(self, waiting: Mapping[int, Effect[Any]]) -> dict[int, object]:
        """Return all nodes' payloads once all have asked; every node receives the same copies."""
        payloads = {node: effect.payload for node, effect in sorted(waiting.items()) if isinstance(effect, Gather)}
        if len(payloads) < len(self.hosted_nodes):
            return {}
        for node, payload in payloads.items():
            check_alike(payload, payloads[0], node, 0)
            self.bytes_sent[node] += gather_bytes(payload, len(payloads))
        copies = {node: tuple(tensor.clone() for tensor in payload) for node, payload in payloads.items()}
        self._mark_for_poison(*(tensor for payload in copies.values() for tensor in payload))
        self._received += [ReceivedPayload(None, payload, versions(payload)) for payload in copies.values()]
        return {node: dict(copies) for node in payloads}

    def _answer_hops(self, waiting: Mapping[int, Effect[Any]]) -> dict[int, object]:
        """Run the stages of a tree all-reduce once all nodes have asked."""
        asked = {node: effect for node, effect in sorted(waiting.items()) if isinstance(effect, TreeHops)}
        if len(asked) < len(self.hosted_nodes):
            return {}
        for stages in zip(*(effect.stages for effect in asked.values()), strict=True):
            run_stage(stages)
        for node, effect in asked.items():
            self.bytes_sent[node] += effect.bytes_sent
        return dict.fromkeys(asked)

    def _mark_for_poison(self, *answered: Tensor) -> None:
        if self._poison:
            self._to_poison += answered

    def _check_unchanged(self) -> None:
        """Raise if a node wrote into a received payload: on one host, that is the sender's own memory."""
        for received in self._received:
            received.check_unchanged()
        self._received.clear()
        self._messages.end_round()

    def _poison_answers(self) -> None:
        poison_(self._to_poison)
        self._to_poison.clear()

    def _describe_waiting(self, waiting: Mapping[int, Effect[Any]]) -> str:
        def describe(node: int, effect: Effect[Any]) -> str:
            if isinstance(effect, Receive):
                return f"node {node} waits for a message"
            if not isinstance(effect, Collect | Mix):
                return f"node {node} waits in {type(effect).__name__}"
            ticket = effect.ticket if isinstance(effect, Collect) else self._mix_tickets[node]
            return f"node {node} waits for node {self._list_missing_senders(node, self._posted[ticket])[0]}"

        nodes = sorted(waiting)[:MAX_NAMED_NODES]
        return "no node can continue: " + ", ".join(describe(node, waiting[node]) for node in nodes)

    def close(self) -> None:
        self._in_flight.clear()
        self._posted.clear()
        self._to_poison.clear()
        self._received.clear()
        self._messages.clear()
