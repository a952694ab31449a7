"""A state that stands still, which other nodes fetch outside of any run: before their first step, or after the last."""

from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from threading import Thread
from typing import Any

from decentral.runtime.handover import Handover
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.survival.state_transfer import Copy, StateFetch, serve_state
from decentral.runtime.transport.tcp.calls import Call, Contact, Port
from decentral.runtime.transport.tcp.sealed_stream import SealedStream

SILENT_S = 60.0
"""Seconds without a byte after which a transfer has failed."""


@contextmanager
def offer_state(port: Port, state: Handover) -> Iterator[str]:
    """Serve a state within the context, in which its tensors must not change; yield the text by which to fetch it."""

    def copy_at_once(copy: Copy[Any]) -> Future[Any]:
        outcome: Future[Any] = Future()
        outcome.set_result(copy(0, state))
        return outcome

    def serve(call: Call) -> None:
        with closing(SealedStream(call.ends[0], SILENT_S)) as stream, suppress(BrokenLinkError):
            serve_state(stream, copy_at_once)

    line = port.listen(lambda call: Thread(target=serve, args=(call,), name="state offer", daemon=True).start())
    try:
        yield line.contact.to_text()
    finally:
        line.close()


def fetch_state(port: Port, offer: bytes, node: int, own: Handover, notify: Callable[[str], None]) -> Handover:
    """Return the state of an offer; the other arguments are those of `StateFetch`.

    Raises:
        BrokenLinkError, OSError: the node that offers it has failed, or cannot be reached.
    """

    def call(_: int) -> SealedStream:
        return SealedStream(port.call(Contact.from_text(offer), [], [True])[0], SILENT_S)

    return StateFetch(node, own, call, notify).run(node, [])[1]
