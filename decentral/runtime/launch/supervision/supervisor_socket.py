"""Lets ranks use their supervisor's store and port, over a Unix socket in a folder that only the user can enter.

`RankServer` runs in the supervisor, and `SupervisorClient` in each rank. When a rank calls another node or is called,
the supervisor makes the connections and hands them to the rank, with their keys. From then on only the rank has them,
so they close when the rank dies, and the rank's bytes never pass through the supervisor.
"""

import json
import select
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from struct import Struct
from tempfile import TemporaryDirectory, gettempdir
from threading import Thread
from time import sleep
from typing import Any

from decentral.errors import LostNeighborError
from decentral.runtime.transport.forks import close_in_forks
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.replica import Merge
from decentral.runtime.transport.store.replicated_store import Keys, ReplicatedStore
from decentral.runtime.transport.tcp.calls import Call, Contact, Line, Port
from decentral.runtime.transport.tcp.encrypted_stream import StreamEnd, fill_buffer
from decentral.runtime.vital_threads import make_vital

_SIZE = Struct("<I")  # the length of the JSON that follows it in a message
_MAX_FILES = 64  # file descriptors in one message
_ACCEPT_PAUSE_S = 0.1
_LONGEST_FOLDER = 60  # the path of a socket has about 100 bytes at most


class SupervisorGoneError(LostNeighborError, StoreError):
    """A rank's supervisor does not answer.

    Callers catch this as a StoreError, like any error of a store. Uncaught, it ends the rank with a one-line message.
    """


class _FileLimitError(ConnectionError):
    """A message has been read, but this process may not open enough files to take its streams."""


def _send(connection: socket.socket, words: Sequence[Any], ends: Sequence[StreamEnd] = ()) -> None:
    """Send `words` as JSON, and pass the sockets and keys of some streams; this process closes its copies."""
    descriptions = [[len(end.connections), end.send_key.hex(), end.receive_key.hex()] for end in ends]
    text = json.dumps([words, descriptions]).encode()
    message = _SIZE.pack(len(text)) + text
    try:
        files = [stream_socket.fileno() for end in ends for stream_socket in end.connections]
        sent = socket.send_fds(connection, [message], files) if files else 0
        if sent < len(message):
            connection.sendall(message[sent:])
    finally:
        for end in ends:
            end.close()


def _receive(connection: socket.socket) -> tuple[list[Any], list[StreamEnd]]:
    """Return the next message and its streams; raises OSError if the other end has closed."""
    head, files, _, _ = socket.recv_fds(connection, _SIZE.size, _MAX_FILES, socket.MSG_WAITALL)
    if len(head) < _SIZE.size:
        raise ConnectionResetError
    sockets = [close_in_forks(socket.socket(fileno=file)) for file in files]
    for stream_socket in sockets:
        stream_socket.set_inheritable(False)
    text = bytearray(_SIZE.unpack(head)[0])
    fill_buffer(connection, memoryview(text))
    words, descriptions = json.loads(text)
    if sum(count for count, *_ in descriptions) > len(sockets):
        for stream_socket in sockets:
            stream_socket.close()
        raise _FileLimitError("this process cannot open more files; raise the limit (ulimit -Hn)")
    unused = iter(sockets)
    ends = []
    for count, send_key, receive_key in descriptions:
        connections = [next(unused) for _ in range(count)]
        ends.append(StreamEnd(connections, bytes.fromhex(send_key), bytes.fromhex(receive_key)))
    return words, ends


class RankServer:
    """Answers the requests of a supervisor's ranks, with a thread for each connection.

    Args:
        keys: reads and writes the job's store.
        port: makes and takes calls for the ranks.
        describe_host: returns this host's address in the job, and whether other hosts are kept out.

    Attributes:
        path: the path of the Unix socket.
    """

    def __init__(self, keys: Keys, port: Port, describe_host: Callable[[], tuple[str, bool]]) -> None:
        self._keys = keys
        self._port = port
        self._describe_host = describe_host
        parent = gettempdir() if len(gettempdir()) <= _LONGEST_FOLDER else "/tmp"
        self._folder = TemporaryDirectory(prefix="decentral-", dir=parent)
        self.path = str(Path(self._folder.name) / "socket")
        self._listener = close_in_forks(
            socket.create_server(self.path, family=socket.AF_UNIX, backlog=socket.SOMAXCONN)
        )
        self._is_closed = False
        self._acceptor = Thread(target=make_vital(self._accept), name="rank server", daemon=True)
        self._acceptor.start()

    def _accept(self) -> None:
        with self._listener:
            while not self._is_closed:
                try:
                    connection = close_in_forks(self._listener.accept()[0])
                except OSError:  # such as too many open files
                    sleep(_ACCEPT_PAUSE_S)
                    continue
                if self._is_closed:
                    connection.close()
                else:
                    Thread(target=self._serve, args=(connection,), name="rank server", daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        """Answer the requests on one connection, until the rank asks to listen for calls on it.

        An answer is a pair. After success, it is None and the result. After an error, it is whether the rank is to
        raise ConnectionError rather than StoreError, and the error's text.
        """
        with connection, suppress(OSError):  # the rank has ended
            while True:
                request, _ = _receive(connection)
                if request == ["listen"]:
                    break
                try:
                    result, ends = self._perform(request)
                except (ConnectionError, StoreError) as error:
                    is_connection_error = isinstance(error, ConnectionError)
                    _send(connection, [is_connection_error, str(error)])
                else:
                    _send(connection, [None, result], ends)
            self._pass_calls(connection)

    def _perform(self, request: list[Any]) -> tuple[Any, list[StreamEnd]]:
        """Carry out one request; return its result, and the streams to hand to the rank."""
        match request:
            case ["read", keys, timeout_s]:
                return self._keys.read(keys, timeout_s), []
            case ["write", key, merge, value]:
                return self._keys.write(key, Merge(merge), value), []
            case ["call", contact, words, are_bulk]:
                return None, self._port.call(Contact.from_text(contact), words, are_bulk)
            case ["reach", contact]:
                self._port.reach(Contact.from_text(contact))
                return None, []
            case ["describe"]:
                return self._describe_host(), []
        raise StoreError("the rank has a different release of decentral than its supervisor")

    def _pass_calls(self, connection: socket.socket) -> None:
        """Listen for calls on a rank's behalf, and pass them to the rank, until the rank closes the connection."""

        def pass_call(call: Call) -> None:
            with suppress(OSError):  # the rank has ended, or stands still with many calls; the caller finds out
                _send(connection, call.words, call.ends)

        line = self._port.listen(pass_call)
        try:
            connection.settimeout(0.0)
            _send(connection, [line.contact.to_text()])
            _wait_until_readable(connection)
        finally:
            line.close()

    def close(self) -> None:
        """Accept no further rank, and remove the socket."""
        self._is_closed = True
        with socket.socket(socket.AF_UNIX) as waker, suppress(OSError):
            waker.connect(self.path)
            self._acceptor.join()  # Python cannot start a thread safely while it exits
        self._folder.cleanup()


def _wait_until_readable(connection: socket.socket) -> None:
    """Sleep until a socket has bytes, or its other end has closed."""
    poller = select.poll()
    poller.register(connection, select.POLLIN)
    poller.poll()


class SupervisorClient:
    """Gives a rank the `Keys` and the `Port` of its supervisor; those protocols document the methods.

    Any thread may use the client, since each request takes a connection that no other thread is using.

    Attributes:
        store: the job's store, served by the supervisor.
    """

    def __init__(self, path: str, timeout_s: float) -> None:
        self._path = path
        self._idle: list[socket.socket] = []
        self.store = ReplicatedStore(self, timeout_s)

    def _connect(self) -> socket.socket:
        connection = close_in_forks(socket.socket(socket.AF_UNIX))
        connection.settimeout(None)  # whatever the script has made the default
        connection.connect(self._path)
        return connection

    def _take_connection(self) -> socket.socket:
        """Return an idle connection to the supervisor, or a new one."""
        while True:
            try:
                connection = self._idle.pop()
            except IndexError:
                break
            if connection.fileno() >= 0:  # in a fork, the parent's connections are closed
                return connection
        return self._connect()

    def _ask(self, *request: Any) -> tuple[Any, list[StreamEnd]]:
        """Send a request, and return its result and streams, or raise the error that the supervisor has met."""
        try:
            connection = self._take_connection()
            _send(connection, request)
            (is_connection_error, result), ends = _receive(connection)
        except OSError as error:
            raise SupervisorGoneError(f"this rank's supervisor does not answer ({error})") from error
        self._idle.append(connection)
        if is_connection_error is not None:
            raise ConnectionError(result) if is_connection_error else StoreError(result)
        return result, ends

    def describe_host(self) -> tuple[str, bool]:
        """Return this host's address in the job, and whether other hosts are kept out."""
        address, is_closed_to_others = self._ask("describe")[0]
        return address, is_closed_to_others

    def read(self, keys: Sequence[str], timeout_s: float = 0.0) -> list[str | None]:
        return list(self._ask("read", keys, timeout_s)[0])

    def write(self, key: str, merge: Merge, value: str) -> str:
        return str(self._ask("write", key, merge, value)[0])

    def call(self, contact: Contact, words: Sequence[Any], are_bulk: Sequence[bool]) -> list[StreamEnd]:
        return self._ask("call", contact.to_text(), words, are_bulk)[1]

    def reach(self, contact: Contact) -> None:
        self._ask("reach", contact.to_text())

    def listen(self, answer: Callable[[Call], None]) -> Line:
        try:
            connection = self._connect()
            _send(connection, ["listen"])
            (contact,), _ = _receive(connection)
        except OSError as error:
            raise SupervisorGoneError(f"this rank's supervisor does not answer ({error})") from error

        def take_calls() -> None:
            with connection, suppress(OSError):
                while True:
                    with suppress(_FileLimitError):  # the caller finds its streams closed, and calls again
                        answer(Call(*_receive(connection)))

        def close() -> None:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

        Thread(target=make_vital(take_calls), name="decentral line", daemon=True).start()
        return Line(Contact.from_text(contact), close)
