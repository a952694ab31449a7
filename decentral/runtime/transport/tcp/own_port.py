"""The TCP port through which a rank calls other nodes and is called by them, if the rank has no supervisor.

A rank with a supervisor uses the supervisor's port. This one opens at its first use, since most jobs never need it.
"""

from collections.abc import Callable, Sequence
from secrets import token_hex
from threading import Lock
from typing import TYPE_CHECKING, Any
from weakref import finalize

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.tcp.addresses import Place
from decentral.runtime.transport.tcp.calls import Call, Calls, Contact, Line
from decentral.runtime.transport.tcp.encrypted_stream import StreamEnd

if TYPE_CHECKING:
    from decentral.runtime.transport.tcp.endpoint import Endpoint


class OwnPort:
    """A `Port` with an endpoint of its own, which closes by `close` or when the port is garbage-collected.

    Args:
        place: where the endpoint listens.
        store: the job's store, in which its ranks agree on a random name for the job. The first rank that opens its
            port chooses the name, by which an endpoint recognizes and refuses the endpoints of other jobs.
        secret: as for `Endpoint`.
    """

    def __init__(self, place: Place, store: Store, secret: bytes | None = None) -> None:
        self._place = place
        self._store = store
        self._secret = secret
        self._lock = Lock()
        self._calls: Calls | None = None
        self._endpoint: Endpoint | None = None

    def _open(self) -> Calls:
        from decentral.runtime.transport.tcp.endpoint import Endpoint

        with self._lock:
            if self._calls is None:
                job = self._store.compare_set("job of ports", "", token_hex(16)).decode()  # the first rank's wins
                endpoint = Endpoint(self._place, job, self._secret)
                self._calls = Calls(endpoint)
                self._endpoint = endpoint
                finalize(self, endpoint.close, wait=False)
                endpoint.start()
            return self._calls

    def listen(self, answer: Callable[[Call], None]) -> Line:
        return self._open().listen(answer)

    def call(self, contact: Contact, words: Sequence[Any], are_bulk: Sequence[bool]) -> list[StreamEnd]:
        return self._open().call(contact, words, are_bulk)

    def reach(self, contact: Contact) -> None:
        self._open().reach(contact)

    def close(self) -> None:
        """Free the port, if it was opened."""
        if self._endpoint is not None:
            self._endpoint.close()
