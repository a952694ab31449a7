"""Gives a node that rejoins the bits of the others, who train on during most of that.

    the node                               its neighbor
    calls                                  copies its state between two steps, and records each later step
    gets that state                        trains on
    replays steps until it has caught up   trains on
    asks for the last steps                pauses before its next step, and with it the job
    gets the tensors that still differ
    links, and asks for a place in a view  goes on

Nothing rests on the replay: if it has given other bits, or the record was dropped, more tensors differ at the end.
"""

from contextlib import ExitStack, closing, suppress
from math import inf
from queue import Empty, SimpleQueue
from threading import Event
from time import monotonic
from typing import Any

from rich.filesize import decimal

from decentral.runtime.handover import Return
from decentral.runtime.survival.protocol.notices import describe_return
from decentral.runtime.survival.protocol.readmission import FAILURES, Readmission
from decentral.runtime.survival.protocol.relinking import Caller
from decentral.runtime.survival.trees.journal import Journal, Reader
from decentral.runtime.survival.trees.state_stream import StateStream
from decentral.runtime.survival.trees.view_keeper import LOOK_S, ViewKeeper
from decentral.runtime.survival.trees.views import Views
from decentral.runtime.transport.link_errors import BrokenLinkError
from decentral.runtime.transport.state_transfer import StateFetch
from decentral.runtime.transport.tcp.encrypted_stream import EncryptedStream

_RETURN = "its return to the job"
_PAUSE = "a step"
_SNAPSHOT = "a snapshot"
_MORE = "more steps"
_LAST = "the last steps"
_READY = "ready"


class _Guest:
    """A node that this one helps to rejoin. The thread that steps gives it its copies."""

    def __init__(self, node: int) -> None:
        self.node = node
        self.wish: str | None = _SNAPSHOT
        self.copies: SimpleQueue[Any] = SimpleQueue()
        self.has_gone = Event()

    def give(self, copy: object) -> None:
        """Grant the wish; None turns the guest away."""
        self.wish = None
        self.copies.put(copy)


class ExactReadmission(Readmission):
    """A `Readmission` whose nodes rejoin with the state of one step.

    Attributes:
        journal: of this node; its reducer sets it before the first step.
    """

    journal: Journal

    def __init__(self, keeper: ViewKeeper, *arguments: Any) -> None:
        self.keeper = keeper
        self._guests: list[_Guest] = []
        super().__init__(*arguments)

    def serve_guests(self, round: int | None) -> None:
        """Give the nodes that rejoin what they wait for. The node's ranks call this before they `admit` a round.

        Args:
            round: the next one; None after the last.
        """
        # Once the round is admitted, a new link could only begin with the next one.
        may_serve = round is not None and self.membership.policy.round < round and not self.membership.is_evicted
        guests = {guest.node: guest for guest in self._guests.copy()}
        for guest in guests.values():
            if may_serve and guest.wish == _SNAPSHOT:
                guest.give(self.journal.take_snapshot())
        ready = [node for node, guest in guests.items() if may_serve and guest.wish == _LAST]
        if (node := int(self.ranks.max(_PAUSE, max(ready, default=-1)))) < 0:
            return
        are_there, are_ready = self.ranks.agree(_PAUSE, node in guests, node in ready)
        if all(are_ready) and not self.ranks.any(_PAUSE, not self.keeper.confirm()):
            self._pause(guests[node])
        elif node in ready and not all(are_there):  # another of its ranks has given up
            guests[node].give(None)

    def _pause(self, guest: _Guest) -> None:
        views = self.keeper.views
        guest.give((self.journal.hand_over(), [views.passes, [*views.electorates]]))
        with self.keeper.awaiting_others():
            guest.has_gone.wait()
        self.keeper.change(Views.begin_epoch)  # or the next pass might end before the news of the guest is here

    def _serve_state(self, caller: Caller) -> None:
        guest = _Guest(caller.node)
        encrypted = EncryptedStream(caller.ends[0], 2 * self._relinker.timeout_s)
        self._serving.add(encrypted)
        self._guests.append(guest)
        try:
            with closing(StateStream(encrypted)) as stream:
                self._serve_guest(guest, stream)
        finally:
            self._guests.remove(guest)
            self._serving.discard(encrypted)
            guest.has_gone.set()

    def _serve_guest(self, guest: _Guest, stream: StateStream) -> None:
        snapshot, reader = self._await_copy(guest)
        stream.send_state(snapshot)
        del snapshot
        while stream.receive() == _MORE:
            _send_steps(stream, reader)
        guest.wish = _LAST
        state, place = self._await_copy(guest)
        _send_steps(stream, reader)
        stream.send_state(state)
        stream.send(place)
        stream.receive()

    def _await_copy(self, guest: _Guest) -> Any:
        while True:
            with self.lock:
                is_welcome = self.membership.policy.find_refusal(guest.node) is None and self.keeper.views.has_quorum
            with suppress(Empty):
                if not is_welcome or (copy := guest.copies.get(timeout=LOOK_S)) is None:
                    raise BrokenLinkError("turned away")
                return copy

    def _rejoin_through(self, neighbor: int, fetch: StateFetch, helpers: list[int]) -> Return:  # noqa: ARG002
        with ExitStack() as opened:
            with self.ranks.fail_together(_RETURN, *FAILURES):
                stream = opened.enter_context(closing(StateStream(self._call_for_state(neighbor))))
                early_bytes = self._catch_up(stream, fetch)
                self._replay(stream, _LAST)
                state, late_bytes = stream.receive_state(self.journal.hand_over().tensors)
                place = stream.receive()
            round = state.document["progress"][0]
            if self._link_all_ranks(neighbor, round) != round:  # the neighbor has given up waiting
                with self.lock:
                    self.membership.leave("it has missed its step")
                    self.membership.drop_all()
                raise BrokenLinkError("turned away")
            self.keeper.change(lambda views: views.resume(*place))
            with suppress(BrokenLinkError):  # the views will find out whether this node is in time
                stream.send(_READY)
        sizes = f"{decimal(early_bytes)} came while the job trained, and {decimal(late_bytes)} while it paused"
        event = describe_return(self._node, f"the model of node {neighbor}; {sizes}")
        self._notify(event._replace(fields={**event.fields, "paused_bytes": late_bytes}))
        return Return(round, state)

    def _catch_up(self, stream: StateStream, fetch: StateFetch) -> int:
        """Load a snapshot, and return its bytes, once the replay of later steps no longer gains on the job."""
        snapshot, nbytes = stream.receive_state(self.journal.hand_over().tensors)
        self.journal.load(snapshot)
        del snapshot
        fetch.progressed_at = monotonic()
        backlog = inf
        while 1 < (steps := self._replay(stream, _MORE)) < backlog:
            backlog = steps
        return nbytes

    def _replay(self, stream: StateStream, request: str) -> int:
        """Ask for the steps that the neighbor has recorded, replay them, and return how many they were."""
        stream.send(request)
        steps = [stream.receive_bytes() for _ in range(stream.receive())]
        for step in steps:
            self.journal.replay(step)
        return len(steps)


def _send_steps(stream: StateStream, reader: Reader) -> None:
    steps = reader.pop_steps()
    stream.send(len(steps))
    for step in steps:
        stream.send_bytes(step)
