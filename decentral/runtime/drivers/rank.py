"""The rank driver hosts one node in one real process, and performs the node's effects over links to its neighbors.

An effect is a request that a method awaits, such as `Mix` or `Send`. `RankDriver.answer` passes each one to the class
in `transport/messaging/` or `rank_collectives.py` that performs it. `launch/driver_building.py` builds the driver, and
the node's own thread calls it.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from time import perf_counter
from typing import Any

import torch
from torch import Tensor

from decentral.compression.deferred_checks import check_counts
from decentral.errors import LostNeighborError
from decentral.interface.peer import (
    AllReduce,
    Collect,
    Effect,
    Exchange,
    Gather,
    Mix,
    Now,
    Poll,
    Post,
    Push,
    Receive,
    Respond,
    Send,
)
from decentral.runtime.coordination.rank import Coordination
from decentral.runtime.coordination.reports import Activity
from decentral.runtime.drivers.asynchronous import MAX_SLOWDOWN, MessageReceiver, TerminationDetector, TimeOverError
from decentral.runtime.drivers.driver import Driver, FinishedStep, Step, advance_step, mixed_communication_error
from decentral.runtime.drivers.rank_collectives import BuildGroup, RankCollectives
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.groups.node_ranks import NodeRanks
from decentral.runtime.transport.messaging.channel import Channel
from decentral.runtime.transport.messaging.exchanges import Exchanges
from decentral.runtime.transport.messaging.messages import NodeMessages
from decentral.runtime.transport.messaging.pushes import Pushes
from decentral.runtime.transport.messaging.responses import Responses
from decentral.runtime.transport.neighbors import Neighbors


class RankDriver(Driver):
    """Driver of one node in a real process. The `Node` advances the steps, and calls `answer` for their effects.

    Args:
        neighbors: holds the links to the node's neighbors in the graph.
        world_group: the process group of all ranks, for AllReduce and for measurement.
        build_group: returns the process group of some nodes, when they first need it; by default `world_group`.
        watch: keeps the deadlines of transfers on a GPU.
        ranks: the ranks of this node, if it has several. `bytes_sent` then counts the bytes of all of them, as of the
            end of their last step.

    Attributes:
        coordination: the node's means to agree with the other nodes; `build_driver` sets it.
        health: reports the node's state to the other nodes; None if there are no others.
        quiet_s: the time of `now_s` after which the node sent and read nothing more in the last segment.
    """

    coordination: Coordination

    def __init__(
        self,
        neighbors: Neighbors,
        world_group: WorldGroup,
        build_group: BuildGroup | None = None,
        watch: TransferWatch | None = None,
        ranks: NodeRanks | None = None,
    ) -> None:
        run = neighbors.run
        self.ranks = ranks or NodeRanks()
        self.health: NodeHealth | None = None
        self._others_bytes = 0  # the part of `bytes_sent` that the node's other ranks have sent
        self._run = run
        self._node = run.node
        self.hosted_nodes = (run.node,)
        self.bytes_sent = {run.node: 0}
        self.neighbors = neighbors
        self.watch = watch or TransferWatch(run)
        self._exchanges = Exchanges(self.neighbors, self.bytes_sent, self.watch)
        self._channel = Channel(self.neighbors)
        self._messages = NodeMessages(self._channel, self.bytes_sent)
        self._pushes = Pushes(self._channel, self.bytes_sent, self.now_s)
        self._responses = Responses(self._channel, self.bytes_sent, self.now_s)
        self._responses.processor.allocate_message = self._messages.allocate
        self.processors = {run.node: self._responses.processor}
        self._receiver = MessageReceiver(self._channel, self._messages, self._pushes, self._responses, run.timeout_s)
        self._world_group = world_group
        build_group = build_group or (lambda _: world_group)
        self._collectives = RankCollectives(run, world_group, build_group, self.bytes_sent, self.watch)
        self._began_s = perf_counter()
        self.quiet_s = 0.0
        self._failed = False
        self._last_round = -1

    def note_error(self, error: BaseException) -> None:
        """Note the error that has ended a step. After a failure, `close` waits for no neighbor."""
        if not isinstance(error, TimeOverError):
            self._failed = True

    def start_segment(self, number: int, elapsed_s: float, limit_s: float) -> None:
        """Start a segment of an asynchronous run, which `drain` ends.

        Args:
            number: the segment's number, which the collectives use in place of a round.
            elapsed_s: the time that `now_s` continues from.
            limit_s: the time of `now_s` at which a wait raises TimeOverError.
        """
        self._world_group.begin_round(number)
        self._channel.is_asynchronous = True
        self._began_s = perf_counter() - elapsed_s
        self._receiver.begin_run(self.now_s, limit_s)

    def drain(self, serve: Callable[[], Step]) -> None:
        """End a segment: run the step that `serve` returns until all nodes are done and no message is in flight.

        Messages that are unread by then are dropped; a method that needs them reads them while it serves.

        Raises:
            LostNeighborError: another node is gone, or much slower than this one.
        """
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
                while True:
                    effect = advance_step(step, answer)
                    if isinstance(effect, FinishedStep) or detector.over.is_set():
                        break
                    answer = self.answer(effect)
            receiver.discard_until_over(detector)
        finally:  # the model is the user's again, also after an error
            self._responses.stop()
        self._responses.check()
        self._collectives.run("end", 0, detector.check)
        self.quiet_s = detector.changed_at - self._began_s
        receiver.end_run()
        # No node sends again before all have discarded pushes.
        self._collectives.gather(torch.zeros(1, device="cpu"), kind="end")

    @contextmanager
    def call_after_waits(self, hook: Callable[[], None]) -> Iterator[None]:
        """Within the context, call `hook` whenever an asynchronous node has waited, before it uses what has arrived."""
        previous = self._receiver.after_wait
        self._receiver.after_wait = hook
        try:
            yield
        finally:
            self._receiver.after_wait = previous

    def interrupt_drain(self, error: Exception) -> None:
        """Make `drain` raise an error in place of waiting on; any thread may call this."""
        self._receiver.interrupt(error)

    def report_activity(self, activity: Activity, call: str = "") -> AbstractContextManager[None]:
        """Return a context within which the node's report shows an activity; see `Reporter.during`."""
        return nullcontext() if self.health is None else self.health.reporter.during(activity, call)

    def hold_responder(self) -> AbstractContextManager[None]:
        """Return a context within which no other thread changes the node's state."""
        return self._responses.hold()

    def lend_responder(self) -> AbstractContextManager[object]:
        """Return a context within which the driver does not keep the model alive; see `Responses.lend_responder`."""
        return self._responses.lend_responder()

    @property
    def linked_nodes(self) -> tuple[int, ...]:
        """The nodes to which this node has a link, in ascending order."""
        return tuple(sorted(self.neighbors.links))

    def begin_round(self, round: int) -> None:
        """Begin a round. Call `answer` for each of its effects, and then `end_round`."""
        self.neighbors.round = round
        # If the same round begins again, its collectives are numbered on, and not from 0.
        if not self._channel.is_asynchronous and round != self._last_round:
            self._world_group.begin_round(round)
        self._last_round = round
        self._exchanges.begin_round()
        self._collectives.begin_round(round)

    def end_round(self) -> None:
        """Release the memory of the round's answers, which must not be read any more."""
        self._exchanges.end_round()
        self._messages.end_round()
        if self._run.lead is not None:
            self._run.lead.rounds += 1
        self.count_node_bytes()

    def count_node_bytes(self) -> None:
        """Add the bytes that the node's other ranks have sent to `bytes_sent`; all its ranks call this together."""
        if self.ranks.size > 1:
            rank_bytes = self.bytes_sent[self._node] - self._others_bytes
            node_bytes = int(sum(self.ranks.agree("a step", rank_bytes)[0]))
            others_bytes = node_bytes - rank_bytes
            new_bytes = others_bytes - self._others_bytes
            self._others_bytes = others_bytes
            self.bytes_sent[self._node] += new_bytes  # not assigned, since a responder's threads add to it too

    def communicate(self, step: Step, round: int) -> Tensor:
        """Run a step that computes no gradient, such as an agreement between two rounds; return its result."""
        self.begin_round(round)
        effect = advance_step(step, None)
        while not isinstance(effect, FinishedStep):
            effect = advance_step(step, self.answer(effect))
        self.end_round()
        return effect.loss

    def answer(self, effect: Effect[Any]) -> object:
        """Perform an effect and return its answer. A computation never comes here: the `Node` keeps it as a request."""
        self._check_communication_kind(effect)
        match effect:
            case Mix():
                self._exchanges.mix(effect)
                return None
            case Exchange(messages=messages):
                received = self._exchanges.collect(self._exchanges.post(messages, overlapped=False), "Exchange")
                if received and self._run.lead is not None:
                    self._run.lead.rounds = 0
                return received
            case Post(messages=messages, has_more=has_more):
                return self._exchanges.post(messages, overlapped=True, has_more=has_more)
            case Collect(ticket=ticket):
                return self._exchanges.collect(ticket, "Collect")
            case AllReduce():
                mean = self._collectives.all_reduce(effect)
                self._receiver.after_wait()
                return mean
            case Gather(payload=payload):
                return self._collectives.gather_payloads(payload)
            case Send():
                self._messages.send(effect)
                return None
            case Receive():
                return self._receiver.receive(effect)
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
                raise TypeError(f"the rank driver does not support the effect {type(effect).__name__}")

    def now_s(self) -> float:
        """Return the seconds since an asynchronous run began."""
        return perf_counter() - self._began_s

    def _check_communication_kind(self, effect: Effect[Any]) -> None:
        """Raise if an effect needs the links in another way than earlier effects did.

        A run uses only one of exchanges, messages, pushes and responses, since each reads all frames of a link.
        """
        kind = type(effect)
        is_push = kind in (Push, Poll)
        is_message = kind in (Send, Receive)
        is_exchange = kind in (Exchange, Post, Mix)
        has_pushed = self._pushes.is_used
        has_sent = self._messages.is_used
        has_exchanged = self._exchanges.is_used
        responds_too_late = kind is Respond and (has_pushed or has_sent or has_exchanged)
        if responds_too_late or (self._responses.is_used and (is_push or is_message or is_exchange)):
            raise mixed_communication_error(self._node, "combines a responder with pushes, messages or exchanges")
        if (is_push and (has_sent or has_exchanged)) or (has_pushed and (is_message or is_exchange)):
            raise mixed_communication_error(self._node, "combines pushes with messages or exchanges")
        if (is_message and has_exchanged) or (is_exchange and has_sent):
            raise mixed_communication_error(self._node)

    def synchronize(self) -> None:
        check_counts()
        self.watch.synchronize()
        self._exchanges.check_arrived_headers()
        self._collectives.check_headers()

    def finish_exchanges(self) -> None:
        self._exchanges.finish()

    def read_clock(self) -> float:
        return perf_counter() - self._collectives.connecting_s

    @property
    def transports(self) -> frozenset[str]:
        return frozenset({link.name for link in self.neighbors.links.values()} | self._collectives.transports)

    @property
    def living_nodes(self) -> tuple[int, ...]:
        members = self._world_group.members or tuple(range(self._run.nodes))
        return tuple(node for node in members if node not in self._unmeasured) or members

    def estimate_sending_s(self, nbytes: int) -> float:
        """Return the seconds that this rank's line needs for some bytes, as its streams have found; 0 if unknown."""
        return nbytes / self._responses.uplink.measure_rate()

    def spare_lines(self, nodes: Collection[int]) -> None:
        """Call `measure_without`, and let those nodes pass on no sums either. All ranks give the same nodes."""
        self.measure_without(nodes)
        self._world_group.spare_lines(nodes)

    def get_piece_device(self, x: Tensor) -> str:  # noqa: ARG002
        return self._run.piece_device

    def add_up(self, vectors: Mapping[int, Tensor]) -> Tensor:
        vector = vectors[self._node]
        term = torch.zeros_like(vector) if self._node in self._unmeasured else vector
        return self._collectives.sum(term).to(vector.device)

    def add_up_all(self, vectors: Mapping[int, Tensor]) -> Tensor:
        vector = vectors[self._node]
        return self.sum(vector).to(vector.device)

    def mean(self, vectors: Mapping[int, Tensor], weights: Mapping[int, float] | None = None) -> Tensor:
        vector = vectors[self._node]
        if weights is not None:  # appended to the vector, so that one all-reduce over the same nodes sums both
            vector = torch.cat([vector, vector.new_tensor([weights[self._node]])])
        total = self.add_up({self._node: vector})
        return total.div_(len(self.living_nodes)) if weights is None else total[:-1].div_(total[-1])

    def sum(self, x: Tensor) -> Tensor:
        """Return the sum of `x: (d,)` over all living ranks, whether they are measured or not."""
        return self._collectives.sum(x)

    def gather(self, values: Mapping[int, list[float]], patience_s: float = 0.0) -> list[list[float]]:
        row = torch.tensor(values[self._node], dtype=torch.float64, device="cpu")
        return self._collectives.gather(row, patience_s).tolist()

    def broadcast(self, x: Tensor, patience_s: float = 0.0) -> None:
        self._collectives.broadcast(x, patience_s)

    def close(self, *, graceful: bool = True) -> None:
        """Release links, threads and memory. If `graceful`, first wait until neighbors that send messages close too."""
        if not graceful:
            self._failed = True
        self._end_transfers()
        self._say_goodbye()
        self._exchanges.close()
        self._collectives.close()
        self._channel.release()
        self._messages.release()
        self._responses.release()
        if self.health is not None:
            self.health.reporter.close()

    def _end_transfers(self) -> None:
        if not self._failed:
            # Neighbors may still collect the exchanges under way. This node needs no result, so a loss is no error.
            with suppress(LostNeighborError):
                self._exchanges.finish()
                self.watch.synchronize()
        self.watch.close()

    def _say_goodbye(self) -> None:
        """Close what has sent single messages; unless a step has failed, that sends close frames and awaits them."""
        if self._responses.is_used:
            self._responses.close(graceful=not self._failed)
        elif self._pushes.is_used:
            self._pushes.close(graceful=not self._failed)
        elif self._messages.is_used:
            self._messages.close(graceful=not self._failed)
