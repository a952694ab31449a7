"""Offers torch's own store to a supervised script, where `init_process_group` looks: at MASTER_ADDR and MASTER_PORT.

That store runs on the first host's loopback, behind its gate. The other supervisors listen on their own loopback, and
forward the connections of their own user to the first host, over an encrypted stream. Nothing connects unless the
script uses that store, or runs without `survive`.
"""

import socket
from contextlib import closing, suppress
from threading import Thread

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.launch.rendezvous.relay import Relay
from decentral.runtime.launch.rendezvous.stores import StoreAddress, host_store
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.tcp.addresses import LOOPBACK
from decentral.runtime.transport.tcp.calls import Call, Contact, Port
from decentral.runtime.transport.tcp.encrypted_stream import EncryptedStream, StreamEnd

_CONTACT_KEY = "script store"
_CHUNK_BYTES = 1 << 16


class ScriptStore:
    """Hosts torch's store at the first supervisor, and forwards connections to that store at the other supervisors.

    Args:
        job_store: the job's store, in which the first supervisor publishes how to call it.
        calls: the supervisor's endpoint.
        is_first: whether this supervisor has begun the job.

    Attributes:
        port: the port on this host's loopback to which the ranks connect.
    """

    port: int

    def __init__(self, job_store: Store, calls: Port, timeout_s: float, is_first: bool) -> None:
        self._job_store = job_store
        self._calls = calls
        self._relay: Relay | None = None
        self._timeout_s = timeout_s
        if is_first:
            self.renew()
            line = calls.listen(self._take_call)
            job_store.set(_CONTACT_KEY, line.contact.to_text())
        else:
            self._relay = Relay(self._call_first_host)
            self.port = self._relay.port

    def renew(self) -> None:
        """Host an empty store, if this is the first supervisor. In an old one, ranks would find dead addresses."""
        if self._relay is None:
            self._server = host_store(StoreAddress(LOOPBACK, LOOPBACK), self._timeout_s)
            self.port = self._server.port

    def _take_call(self, call: Call) -> None:
        Thread(target=self._connect_to_store, args=call.ends, name="script store", daemon=True).start()

    def _connect_to_store(self, end: StreamEnd) -> None:
        with closing(end), suppress(OSError), socket.create_connection((LOOPBACK, self.port)) as connection:
            _forward(connection, end)

    def _call_first_host(self, connection: socket.socket) -> None:
        with suppress(StoreError):  # the client finds its connection closed
            contact = Contact.from_text(self._job_store.get(_CONTACT_KEY))
            ends = self._calls.call(contact, [], are_bulk=[False])
            _forward(connection, ends[0])

    def close(self) -> None:
        """Stop listening."""
        if self._relay is not None:
            self._relay.close()


def _forward(connection: socket.socket, end: StreamEnd) -> None:
    """Copy bytes between a socket and an encrypted stream in both directions, until one of the two closes."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    stream = EncryptedStream(end)

    def forward_to_socket() -> None:
        with suppress(BrokenLinkError, OSError):
            while True:
                connection.sendall(stream.receive(_CHUNK_BYTES))
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)

    thread = Thread(target=forward_to_socket, name="script store", daemon=True)
    thread.start()
    with closing(stream), suppress(BrokenLinkError, OSError):
        while chunk := connection.recv(_CHUNK_BYTES):
            stream.send(chunk)
    thread.join()
