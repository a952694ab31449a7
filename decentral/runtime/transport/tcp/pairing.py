"""Gives nodes that start together a stream to each of their neighbors, whichever of two can dial the other."""

from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from time import monotonic

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.links import NO_ANSWER
from decentral.runtime.transport.store.timed_store import wait_for_keys
from decentral.runtime.transport.tcp.addresses import ADDRESS_VARIABLE, PORT_VARIABLE
from decentral.runtime.transport.tcp.calls import Call, Contact, Port
from decentral.runtime.transport.tcp.sealed_stream import StreamEnd

_RETRY_S = 0.3


@dataclass(frozen=True)
class Pairing:
    """One node's part. Of two nodes, the lower calls; the higher dials too, in case it cannot be dialed.

    Args:
        store: of this purpose alone, the same at all nodes.
        timeout_s: how long to wait for a neighbor to come.
        patience_s: how long to go on dialing one that has come.
        is_bulk: whether the streams are to fill their links.
    """

    node: int
    port: Port
    store: Store
    timeout_s: float
    patience_s: float = 20.0
    is_bulk: bool = True

    def connect(self, neighbors: Sequence[int]) -> dict[int, StreamEnd | ConnectionError | TimeoutError]:
        """Return by neighbor its stream; or TimeoutError if it has not come, or ConnectionError with a whole line."""
        deadline = monotonic() + self.timeout_s
        arrivals: dict[int, Future[StreamEnd]] = {neighbor: Future() for neighbor in neighbors}

        def answer(call: Call) -> None:
            arrival = arrivals[call.words[0]]
            call.ends[0].close() if arrival.done() else arrival.set_result(call.ends[0])

        def connect(neighbor: int) -> StreamEnd | ConnectionError | TimeoutError:
            try:
                return self._connect(neighbor, line.contact, arrivals[neighbor], deadline)
            except (ConnectionError, TimeoutError) as error:
                return error

        line = self.port.listen(answer)
        try:
            self.store.set(f"contact/{self.node}", line.contact.to_text())
            with ThreadPoolExecutor(len(neighbors) or 1) as pool:
                return dict(zip(neighbors, pool.map(connect, neighbors), strict=True))
        finally:
            line.close()

    def _connect(self, neighbor: int, own: Contact, arrival: Future[StreamEnd], deadline: float) -> StreamEnd:
        if not wait_for_keys(self.store, [f"contact/{neighbor}"], deadline - monotonic()):
            raise TimeoutError(NO_ANSWER)
        contact = Contact.from_text(self.store.get(f"contact/{neighbor}"))
        failure = ""
        failing_since = inf
        while True:
            if self.node > neighbor and wait([arrival], _RETRY_S).done:
                return arrival.result()
            try:
                if self.node < neighbor:
                    return self.port.call(contact, [self.node], [self.is_bulk])[0]
                self.port.reach(contact)
            except ConnectionError as error:
                failure = str(error)
                failing_since = min(failing_since, monotonic())
            is_over = monotonic() > min(deadline, failing_since + self.patience_s) or self._has_given_up(neighbor)
            if is_over and not arrival.done():
                with suppress(RuntimeError):  # the store may have ended with a node that has given up
                    self.store.set(f"given up/{self.node}/{neighbor}", "1")
                raise ConnectionError(self._explain(neighbor, own, contact, failure))
            if self.node < neighbor:
                wait([arrival], _RETRY_S)

    def _has_given_up(self, neighbor: int) -> bool:
        with suppress(RuntimeError):
            return bool(self.store.check([f"given up/{neighbor}/{self.node}"]))
        return True

    def _explain(self, neighbor: int, own: Contact, contact: Contact, failure: str) -> str:
        dialed = failure or f"{', '.join(map(str, contact.addresses))}: it has not called"
        return (
            f"node {self.node} could not connect to node {neighbor} ({dialed}), and that node has not reached "
            f"{', '.join(map(str, own.addresses))}; one of the two needs a port that the other can dial: open it in "
            f"the firewall, fix it by {PORT_VARIABLE}, and behind a router name it by {ADDRESS_VARIABLE}"
        )
