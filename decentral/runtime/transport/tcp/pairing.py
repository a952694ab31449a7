"""Gives nodes that start together a stream to each neighbor, provided that either of the two can dial the other.

`Connector` uses this for links over TCP. Each node publishes its `Contact` in the store, and connects to all neighbors
at once, in a thread for each.
"""

from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from time import monotonic

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.links import NO_ANSWER
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.timed_store import wait_for_keys
from decentral.runtime.transport.tcp.addresses import ADDRESS_VARIABLE, PORT_VARIABLE
from decentral.runtime.transport.tcp.calls import Call, Contact, Port
from decentral.runtime.transport.tcp.encrypted_stream import StreamEnd

_RETRY_S = 0.3


@dataclass(frozen=True)
class Pairing:
    """Connects one node to its neighbors.

    Of two nodes, the lower-numbered one calls. The other opens a session to it meanwhile, in case it cannot be dialed.

    Args:
        store: the same at all nodes, and used for this pairing only.
        timeout_s: how long to wait for a neighbor to publish its contact.
        patience_s: how long to go on dialing a neighbor that has published its contact but cannot be reached.
        is_bulk: whether the streams should get enough connections to fill the network.
    """

    node: int
    port: Port
    store: Store
    timeout_s: float
    patience_s: float = 20.0
    is_bulk: bool = True

    def connect(self, neighbors: Sequence[int]) -> dict[int, StreamEnd | ConnectionError | TimeoutError]:
        """Return the outcome for each neighbor.

        That is the stream; or a TimeoutError if the neighbor has not published its contact; or a ConnectionError, whose
        message is complete for the user, if neither node could reach the other.
        """
        deadline = monotonic() + self.timeout_s
        arrivals: dict[int, Future[StreamEnd]] = {neighbor: Future() for neighbor in neighbors}

        def answer(call: Call) -> None:
            (caller,) = call.words
            (end,) = call.ends
            if arrivals[caller].done():
                end.close()
            else:
                arrivals[caller].set_result(end)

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

    def _connect(self, neighbor: int, our_contact: Contact, arrival: Future[StreamEnd], deadline: float) -> StreamEnd:
        """Call a neighbor, or wait for its call in `arrival`; try again until either node gives up."""
        if not wait_for_keys(self.store, [f"contact/{neighbor}"], deadline - monotonic()):
            raise TimeoutError(NO_ANSWER)
        contact = Contact.from_text(self.store.get(f"contact/{neighbor}"))
        is_caller = self.node < neighbor
        failure = ""
        failing_since = inf
        while True:
            if not is_caller and wait([arrival], _RETRY_S).done:
                return arrival.result()
            try:
                if is_caller:
                    return self.port.call(contact, [self.node], [self.is_bulk])[0]
                self.port.reach(contact)
            except ConnectionError as error:
                failure = str(error)
                failing_since = min(failing_since, monotonic())
            is_over = monotonic() > min(deadline, failing_since + self.patience_s) or self._has_given_up(neighbor)
            if is_over and not arrival.done():
                with suppress(StoreError):  # the store may have ended with a node that has given up
                    self.store.set(f"given up/{self.node}/{neighbor}", "1")
                raise ConnectionError(self._explain(neighbor, our_contact, contact, failure))
            if is_caller:
                wait([arrival], _RETRY_S)

    def _has_given_up(self, neighbor: int) -> bool:
        try:
            return bool(self.store.check([f"given up/{neighbor}/{self.node}"]))
        except StoreError:  # the store has ended with a node that has given up
            return True

    def _explain(self, neighbor: int, our_contact: Contact, contact: Contact, failure: str) -> str:
        dialed = failure or f"{', '.join(map(str, contact.addresses))}: it has not connected"
        our_addresses = ", ".join(map(str, our_contact.addresses))
        return (
            f"node {self.node} could not connect to node {neighbor} ({dialed}), and that node has not reached "
            f"{our_addresses}; one of the two needs a port that the other can reach: choose a fixed port with "
            f"{PORT_VARIABLE}, open it in the firewall, and behind a router set {ADDRESS_VARIABLE} to the public "
            "address"
        )
