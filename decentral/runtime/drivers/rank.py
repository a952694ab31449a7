"""The rank driver hosts one node in one real process, and performs its effects over links to its neighbors."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from math import isfinite
from time import perf_counter
from typing import Any

import torch
from torch import Tensor

from decentral.compression.deferred_checks import check_counts
from decentral.errors import DivergedError, ExcludedNodeError, LostMeetingError, LostNeighborError
from decentral.interface.peer import (
    SENDER_DIED,
    AllReduce,
    Collect,
    Effect,
    Exchange,
    Gather,
    LossAndGradient,
    Message,
    Mix,
    Now,
    Poll,
    Post,
    Push,
    Receive,
    Respond,
    Send,
)
from decentral.runtime.drivers.asynchronous import MAX_SLOWDOWN, MessageReceiver, TerminationDetector, TimeOverError
from decentral.runtime.drivers.driver import Driver, FinishedStep, Step, advance_step, mixed_communication_error
from decentral.runtime.drivers.rank_collectives import BuildGroup, RankCollectives
from decentral.runtime.handover import Handover
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.health.reports import Activity
from decentral.runtime.transport.connect import Links
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.groups.node_ranks import NodeRanks
from decentral.runtime.transport.messaging.channel import Channel
from decentral.runtime.transport.messaging.exchanges import Exchanges
from decentral.runtime.transport.messaging.messages import NodeMessages
from decentral.runtime.transport.messaging.pushes import Pushes
from decentral.runtime.transport.messaging.responses import Responses
from decentral.runtime.transport.neighbors import Neighbors
from decentral.runtime.transport.survival.liveness import Return
from decentral.runtime.transport.survival.surviving_neighbors import SurvivingNeighbors


class RankDriver(Driver):
    """Driver that hosts one node, whose `Node` advances its steps.

    Args:
        links: to the node's neighbors in the graph.
        world_group: group of all ranks, for AllReduce and for measurement.
        build_group: returns the process group of some nodes, when they first need it; by default the group of all.
        membership: of the node's neighbors, if the run survives failures.
        watch: keeps the deadlines of transfers on a GPU.
        ranks: of the node, if it has several. `bytes_sent` then has those of all, as of the end of their last step.

    Attributes:
        health: what the rank tells the others of its node; None if it has no others.
    """

    def __init__(
        self,
        run: RunInfo,
        links: Links,
        world_group: WorldGroup,
        build_group: BuildGroup | None = None,
        membership: SurvivingNeighbors | None = None,
        watch: TransferWatch | None = None,
        ranks: NodeRanks | None = None,
    ) -> None:
        self.ranks = ranks or NodeRanks()
        self.health: NodeHealth | None = None
        self._has_withdrawn = False
        self._others_bytes = 0  # among `bytes_sent`, of the node's other ranks
        self._run = run
        self._node = run.node
        self.hosted_nodes = (run.node,)
        self.bytes_sent = {run.node: 0}
        self.membership = membership
        self._neighbors = membership or Neighbors(run, links)
        if membership is not None:
            self.lost_neighbors = {run.node: membership.lost}
            self.bridges = {run.node: membership.bridges}
        self.watch = watch or TransferWatch(run)
        self._exchanges = Exchanges(self._neighbors, self.bytes_sent, self.watch)
        self._channel = Channel(self._neighbors)
        self._messages = NodeMessages(self._channel, self.bytes_sent)
        self._pushes = Pushes(self._channel, self.bytes_sent, self.now_s)
        self._responses = Responses(self._channel, self.bytes_sent, self.now_s)
        self.processors = {run.node: self._responses.processor}
        self._receiver = MessageReceiver(self._channel, self._messages, self._pushes, self._responses, run.timeout_s)
        self._world_group = world_group
        build_group = build_group or (lambda _: world_group)
        self._collectives = RankCollectives(run, world_group, build_group, self.bytes_sent, self.watch)
        self._began_s = perf_counter()
        self._failed = False
        self._last_round = -1
        self._links_at_start = 0

    def note_error(self, error: BaseException) -> None:
        """Note why a step was given up: after a failure, `close` waits for no neighbor."""
        if isinstance(error, ExcludedNodeError):
            self.leave(str(error))
        self._failed |= not isinstance(error, TimeOverError | ExcludedNodeError | LostMeetingError)

    def start_segment(self, number: int, elapsed_s: float, limit_s: float) -> None:
        """Start a segment of an asynchronous run at a time of its clock; a wait beyond `limit_s` is a TimeOverError."""
        self._world_group.begin_round(number)
        self._channel.is_asynchronous = True
        self._began_s = perf_counter() - elapsed_s
        self._receiver.begin_run(self.now_s, limit_s)

    def drain(self, serve: Callable[[], Step]) -> None:
        """End a segment: run the step that `serve` returns until all nodes are done and no message is in flight.

        Messages that are unread by then are dropped; a method that needs them reads them while it serves.

        Raises:
            LostNeighborError: another node is gone, or much slower than this one.
            ExcludedNodeError: the others go on without this node, which may `rejoin`.
        """
        if self.membership is not None:
            self.membership.stop_admitting()
            self._channel.update()
        patience_s = self._run.timeout_s + MAX_SLOWDOWN * self.now_s()
        gather = self._world_group.all_gather
        receiver = self._receiver
        detector = TerminationDetector(
            self._node, gather, receiver.count_messages, patience_s, self._run.timeout_s, receiver.wake
        )
        receiver.wait_until_over(detector)
        answer: object = None
        try:
            with closing(serve()) as step, suppress(TimeOverError):
                while not isinstance(effect := advance_step(step, answer), FinishedStep) and not detector.over.is_set():
                    answer = self.answer(effect)
            receiver.discard_until_over(detector)
        finally:  # the model is the user's again, also at a node that is left out
            self._responses.stop()
        self._responses.check()
        self._collectives.run("end", 0, detector.check)
        receiver.end_run()
        self._collectives.gather(torch.zeros(1), kind="end")  # no node sends again before all have discarded pushes

    def report_activity(self, activity: Activity) -> AbstractContextManager[None]:
        """Return a context within which the node's report says what it does."""
        return nullcontext() if self.health is None else self.health.reporter.during(activity)

    def hold_responder(self) -> AbstractContextManager[None]:
        """Return a context within which no other thread changes the node's state."""
        return self._responses.hold()

    def take_losses(self, node: int) -> list[int]:  # noqa: ARG002
        return self.membership.take_losses() if self.membership else []

    def find_cohort(self, node: int) -> tuple[int, ...] | None:  # noqa: ARG002
        return self.membership.find_cohort() if self.membership else None

    @property
    def is_left_out(self) -> bool:
        return self.membership is not None and self.membership.is_excluded

    def leave_together(self) -> bool:
        """Return whether the node is left out, with the same answer at all its ranks, which call this together."""
        return self.membership is not None and self.membership.leave_together()

    def leave(self, reason: str) -> None:
        """Let the others go on without the node, which then comes back with a neighbor's model."""
        if self.membership is not None:
            self.membership.leave(reason)

    def withdraw(self, reason: str) -> None:
        """Call `leave` within a step, of which nothing further reaches a neighbor."""
        assert self.membership is not None
        self._has_withdrawn = True
        self.membership.leave(reason, needs_state=True)
        if not self._passes_tokens:  # a node without links would take the others' tokens for lost
            self.membership.drop_all()

    @property
    def _passes_tokens(self) -> bool:
        """Whether the node sends messages in rounds; others then hold backups of what it had."""
        return self._messages.is_used and not self._channel.is_asynchronous

    def _receive(self, effect: Receive) -> Message | None:
        """Return the next message; to a node that is left out while it waits for tokens, that of its own death."""
        if self._has_withdrawn and self._passes_tokens:
            return Message(self._node, SENDER_DIED, ())
        message = self._receiver.receive(effect)
        if self.membership is None or not self._passes_tokens:
            return message
        if self._links_at_start > 1 and not self._count_links():  # far more likely its own cable than so many deaths
            self.leave("it has lost all its neighbors at once")
        return Message(self._node, SENDER_DIED, ()) if self.is_left_out else message

    def _count_links(self) -> int:
        return len(self._neighbors.links.keys() - self._neighbors.lost)

    def rejoin(self, round: int, rounds: int | None, hand_over: Callable[[], Handover]) -> Return | None:
        if self.membership is None:
            return None
        if self.leave_together():
            self._responses.stop()
            with self.report_activity(Activity.COMING_BACK):
                back = self.membership.rejoin(hand_over())
            self._has_withdrawn = False
            self._world_group.skip_round(back.round - 1)
            return back
        self.membership.admit(round, rounds, hand_over)
        if not self._exchanges.is_used:
            self._channel.update()
        return None

    @property
    def linked_nodes(self) -> tuple[int, ...]:
        """The nodes that the hosted one has a link to, ascending."""
        return tuple(sorted(self._neighbors.links))

    def begin_round(self, round: int) -> None:
        """Begin a round, whose effects `answer` answers and whose answers `end_round` releases."""
        self._neighbors.round = round
        if self.membership is not None:
            self.membership.set_stepping(True)
            self._links_at_start = self._count_links()
        # A round that is begun again goes on with the numbers of its collectives.
        if not self._channel.is_asynchronous and round != self._last_round:
            self._world_group.begin_round(round)
        self._last_round = round
        self._exchanges.begin_round()
        self._collectives.begin_round(round)

    def end_round(self) -> None:
        """Release the memory of the round's answers, which must not be read any more."""
        if self.membership is not None:
            self.membership.set_stepping(False)
        self._exchanges.end_round()
        self._messages.end_round()
        self.count_node_bytes()

    def count_node_bytes(self) -> None:
        """Add what the node's other ranks have sent to `bytes_sent`; all of them call this together."""
        if self.ranks.size > 1:
            own = self.bytes_sent[self._node] - self._others_bytes
            others = int(sum(self.ranks.agree("a step", own)[0])) - own
            more = others - self._others_bytes
            self._others_bytes = others
            self.bytes_sent[self._node] += more

    def communicate(self, step: Step, round: int) -> Tensor:
        """Run a step that computes no gradient, such as an agreement between two rounds; return its result."""
        self.begin_round(round)
        answer: object = None
        while not isinstance(effect := advance_step(step, answer), FinishedStep):
            answer = self.answer(effect)
        self.end_round()
        return effect.loss

    def answer(self, effect: Effect[Any]) -> object:
        """Answer one effect of the hosted node other than a computation."""
        self._check_communication_kind(effect)
        match effect:
            case Mix():
                self._exchanges.mix(effect)
                return None
            case Exchange(messages=messages):
                return self._exchanges.collect(self._exchanges.post(messages, overlapped=False), "Exchange")
            case Post(messages=messages):
                return self._exchanges.post(messages, overlapped=True)
            case Collect(ticket=ticket):
                return self._exchanges.collect(ticket, "Collect")
            case AllReduce():
                return self._collectives.all_reduce(effect)
            case Gather(payload=payload):
                return self._collectives.gather_payloads(payload)
            case Send():
                if not self._has_withdrawn:
                    self._messages.send(effect)
                return None
            case Receive():
                return self._receive(effect)
            case Push():
                self._pushes.push(effect)
                return None
            case Poll():
                return self._receiver.poll(effect)
            case Respond():
                self._responses.respond(effect)
                return None
            case Now():
                return self.now_s()
            case _:
                raise TypeError(f"the rank driver does not answer {type(effect).__name__}")

    def check_loss(self, answer: object) -> None:
        """Leave the run and raise DivergedError if the answer to a computation has a loss that is not finite."""
        # At once, before a neighbor receives what comes of it. A token that has diverged would do so at any node.
        if isinstance(answer, LossAndGradient) and not isfinite(loss := answer.loss.item()):
            if not self._passes_tokens:
                self.leave(f"its loss is {loss}")
            raise DivergedError.at(self._node, self._neighbors.round, loss)

    def now_s(self) -> float:
        """Return the seconds since an asynchronous run began."""
        return perf_counter() - self._began_s

    def _check_communication_kind(self, effect: Effect[Any]) -> None:
        kind = type(effect)
        pushes = kind in (Push, Poll)
        messages = kind in (Send, Receive)
        exchanges = kind in (Exchange, Post, Mix)
        is_other_used = self._pushes.is_used or self._messages.is_used or self._exchanges.is_used
        if (kind is Respond and is_other_used) or (self._responses.is_used and (pushes or messages or exchanges)):
            raise mixed_communication_error(self._node, "responds, and pushes, sends messages or exchanges,")
        if (pushes and (self._messages.is_used or self._exchanges.is_used)) or (
            self._pushes.is_used and (messages or exchanges)
        ):
            raise mixed_communication_error(self._node, "pushes, and sends messages or exchanges,")
        if (messages and self._exchanges.is_used) or (exchanges and self._messages.is_used):
            raise mixed_communication_error(self._node)

    def synchronize(self) -> None:
        check_counts()
        self._exchanges.synchronize()
        self._collectives.synchronize()

    def finish_exchanges(self) -> None:
        self._exchanges.finish()

    def read_clock(self) -> float:
        return perf_counter() - self._collectives.connecting_s

    @property
    def transports(self) -> frozenset[str]:
        return frozenset({link.name for link in self._neighbors.links.values()} | self._collectives.transports)

    @property
    def living_nodes(self) -> tuple[int, ...]:
        members = self._world_group.members or tuple(range(self._run.nodes))
        return tuple(node for node in members if node not in self._unmeasured) or members

    def add_up(self, vectors: Mapping[int, Tensor]) -> Tensor:
        own = vectors[self._node]
        return self._collectives.sum(torch.zeros_like(own) if self._node in self._unmeasured else own).to(own.device)

    def add_up_all(self, vectors: Mapping[int, Tensor]) -> Tensor:
        own = vectors[self._node]
        return self.sum(own).to(own.device)

    def mean(self, vectors: Mapping[int, Tensor], weights: Mapping[int, float] | None = None) -> Tensor:
        own = vectors[self._node]
        if weights is not None:  # appended to the vector, so that one all-reduce over the same nodes sums both
            own = torch.cat([own, own.new_tensor([weights[self._node]])])
        total = self.add_up({self._node: own})
        return total.div_(len(self.living_nodes)) if weights is None else total[:-1].div_(total[-1])

    def sum(self, x: Tensor) -> Tensor:
        """Return the sum of `x: (d,)` over all living ranks, whether they are measured or not."""
        return self._collectives.sum(x)

    def gather(self, values: Mapping[int, list[float]], patience_s: float = 0.0) -> list[list[float]]:
        return self._collectives.gather(torch.tensor(values[self._node], dtype=torch.float64), patience_s).tolist()

    def broadcast(self, x: Tensor, patience_s: float = 0.0) -> None:
        if not self.is_left_out:  # else the others have done this at the start; it will have a neighbor's model
            self._collectives.broadcast(x, patience_s)

    def close(self, *, graceful: bool = True) -> None:
        """Release links, threads and memory; if `graceful`, after the neighbors that send messages."""
        self._failed |= not graceful
        if not self._failed and not self.is_left_out:
            with suppress(LostNeighborError):  # only neighbors need this: they may yet collect what is under way
                self._exchanges.finish()
        self.watch.close()
        if self.membership is not None and self.is_left_out:
            self.membership.drop_all()  # without close frames: to its neighbors it has failed
        if self._responses.is_used:
            self._responses.close(graceful=not self._failed)
        elif self._pushes.is_used:
            self._pushes.close(graceful=not self._failed)
        elif self._messages.is_used or (self._run.survive and not self._exchanges.is_used):
            # Also a node that has sent no message, which would otherwise count as failed.
            self._messages.close(graceful=not self._failed)
        self._exchanges.close()
        self._collectives.close()
        if self.health is not None:
            self.health.reporter.close()
