"""Lets other nodes fetch a node's state while it does not step: before the first step, or after the last.

Both callers are in `integrations/loop/`, and pass the offer through the job's store. `state/newest_state.py` gives a
state to nodes whose checkpoint is older or missing. `survival/last_model.py` gives the last model to a node 0 that
rejoins after the run's end. A node that rejoins while the others step uses `Readmission` instead.
"""

from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from threading import Thread
from typing import Any

from decentral.runtime.events import NodeEvent
from decentral.runtime.handover import Handover
from decentral.runtime.transport.deadlines import PATIENCE_S
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.state_transfer import Copy, StateFetch, serve_state
from decentral.runtime.transport.tcp.calls import Call, Contact, Port
from decentral.runtime.transport.tcp.encrypted_stream import EncryptedStream

SILENT_S = 60.0
"""Seconds without a byte after which a transfer has failed."""


@contextmanager
def offer_state(port: Port, state: Handover) -> Iterator[str]:
    """Serve a state, whose tensors must not change within the context. Yield the offer: a text for `fetch_state`."""

    def copy_at_once(copy: Copy[Any]) -> Future[Any]:
        outcome: Future[Any] = Future()
        outcome.set_result(copy(0, state))  # no step is to be waited for; `fetch_state` ignores the round, here 0
        return outcome

    def serve(call: Call) -> None:
        # BrokenLinkError is also the normal end, when the other node closes the stream.
        # This end sees no progress while its bytes wait in the buffers of a slow link.
        with closing(EncryptedStream(call.ends[0], PATIENCE_S)) as stream, suppress(BrokenLinkError):
            serve_state(stream, copy_at_once)

    def start_serving(call: Call) -> None:
        Thread(target=serve, args=(call,), name="state offer", daemon=True).start()

    line = port.listen(start_serving)
    try:
        yield line.contact.to_text()
    finally:
        line.close()


def fetch_state(
    port: Port, offer: bytes, node: int, present_state: Handover, notify: Callable[[NodeEvent], None]
) -> Handover:
    """Return the state that another node offers by `offer_state`. It does not try again after a failure.

    Args:
        offer: the text that `offer_state` has yielded, as read from the store.
        node: the number of this node, for lines of progress; only the offer says which node is called.
        present_state: this node's own state, which may be empty. Its constant tensors are overwritten where the
            offered ones differ.
        notify: called with lines of progress.

    Raises:
        BrokenLinkError, OSError: the node that offers the state has failed, or cannot be reached.
    """

    def call(_: int) -> EncryptedStream:
        (end,) = port.call(Contact.from_text(offer), [], [True])  # no words, and one stream for bulk data
        return EncryptedStream(end, SILENT_S)

    # `run` expects the number of a neighbor. Any number will do, since `call` ignores it.
    _, state = StateFetch(node, present_state, call, notify).run(node, helpers=[])
    return state
