"""Gives a node that comes back the bits of the others, who train on during most of that.

    the node                               its neighbor
    calls                                  copies its state between two steps, and records each later step
    gets that state                        trains on
    replays steps until it has caught up   trains on
    asks for the last steps                pauses before its next step, and with it the job
    gets the tensors that still differ
    links, and asks for a place in a view  goes on

Nothing rests on the replay: if it has given other bits, or the record was dropped, more tensors differ at the end.
"""

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import closing, suppress
from math import inf
from threading import Event
from time import monotonic
from typing import Any

from rich.filesize import decimal

from decentral.runtime.handover import Handover, Return
from decentral.runtime.survival.protocol.notices import describe_return
from decentral.runtime.survival.protocol.readmission import Readmission
from decentral.runtime.survival.protocol.relinking import Caller
from decentral.runtime.survival.trees.journal import Journal, Reader
from decentral.runtime.survival.trees.state_stream import StateStream
from decentral.runtime.survival.trees.view_keeper import LOOK_S, ViewKeeper
from decentral.runtime.survival.trees.views import Views
from decentral.runtime.transport.link_errors import BrokenLinkError
from decentral.runtime.transport.state_transfer import StateFetch
from decentral.runtime.transport.tcp.sealed_stream import SealedStream

_MORE = "more steps"
_LAST = "the last steps"
_READY = "ready"


class _Guest:
    """A node that this one helps to come back. The thread that steps sets the futures."""

    def __init__(self) -> None:
        self.snapshot: Future[tuple[Handover, Reader]] = Future()
        self.wants_pause = False
        self.pause: Future[tuple[Handover, list[Any]]] = Future()  # with the attributes for `Views.resume`
        self.has_gone = Event()


class ExactReadmission(Readmission):
    """A `Readmission` whose nodes come back with the state of one step.

    Attributes:
        journal: of this node; its reducer sets it before the first step.
    """

    journal: Journal

    def __init__(self, keeper: ViewKeeper, *arguments: Any) -> None:
        self.keeper = keeper
        self._guests: list[_Guest] = []
        super().__init__(*arguments)

    def serve_guests(self) -> None:
        """Give the nodes that come back what they wait for. Call this between two steps, before `admit`."""
        for guest in self._guests.copy():
            if not guest.snapshot.done():
                guest.snapshot.set_result(self.journal.take_snapshot())
            elif guest.wants_pause and not guest.pause.done() and self.keeper.confirm():
                views = self.keeper.views
                guest.pause.set_result((self.journal.hand_over(), [views.passes, [*views.electorates]]))
                with self.keeper.awaiting_others():
                    guest.has_gone.wait()
                self.keeper.change(Views.begin_epoch)  # or the next pass might end before the news of the guest is here

    def _serve_state(self, caller: Caller) -> None:
        guest = _Guest()
        sealed = SealedStream(caller.ends[0], 2 * self._relinker.timeout_s)
        self._serving.add(sealed)
        self._guests.append(guest)
        try:
            with closing(StateStream(sealed)) as stream:
                self._serve_guest(guest, stream, lambda: self.membership.policy.find_refusal(caller.node) is None)
        finally:
            self._guests.remove(guest)
            self._serving.discard(sealed)
            guest.has_gone.set()

    def _serve_guest(self, guest: _Guest, stream: StateStream, is_welcome: Callable[[], bool]) -> None:
        def wait_for(future: Future[Any]) -> Any:
            while True:
                with self.lock:
                    if not (is_welcome() and self.keeper.views.has_quorum):
                        raise BrokenLinkError("turned away")
                with suppress(TimeoutError):
                    return future.result(LOOK_S)

        def send_steps() -> None:
            steps = reader.pop_steps()
            stream.send(len(steps))
            for step in steps:
                stream.send_bytes(step)

        snapshot, reader = wait_for(guest.snapshot)
        guest.snapshot = _done()  # so that the copy is freed once it is sent
        stream.send_state(snapshot)
        del snapshot
        while stream.receive() == _MORE:
            send_steps()
        guest.wants_pause = True
        state, place = wait_for(guest.pause)
        send_steps()
        stream.send_state(state)
        stream.send(place)
        stream.receive()

    def _come_back_through(self, neighbor: int, fetch: StateFetch, helpers: list[int]) -> Return:  # noqa: ARG002
        journal = self.journal
        with closing(StateStream(self._call_for_state(neighbor))) as stream:
            snapshot, early_bytes = stream.receive_state(journal.hand_over().tensors)
            journal.load(snapshot)
            del snapshot
            fetch.progressed_at = monotonic()
            backlog = inf
            while 1 < (steps := self._replay(stream, _MORE)) < backlog:
                backlog = steps
            self._replay(stream, _LAST)
            state, late_bytes = stream.receive_state(journal.hand_over().tensors)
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

    def _replay(self, stream: StateStream, request: str) -> int:
        """Ask for the steps that the neighbor has recorded, replay them, and return how many they were."""
        stream.send(request)
        steps = [stream.receive_bytes() for _ in range(stream.receive())]
        for step in steps:
            self.journal.replay(step)
        return len(steps)


def _done() -> Future[Any]:
    future: Future[Any] = Future()
    future.set_result(None)
    return future
