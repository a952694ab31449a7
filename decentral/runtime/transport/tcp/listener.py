"""The first bytes of each connection to an endpoint, at both ends, and the limits on connections of strangers.

The end that dials sends a preface with a ticket, and the listener answers with a greeting. A ticket of zeros asks for a
session, and TLS follows. Any other ticket must be expected by the listener: it is random, has travelled over a session,
and is valid for one connection. Such connections carry the encrypted streams between two nodes.

An endpoint is the port with which a process takes part in a job. `endpoint.py` owns the `Listener` and dials sessions;
`calls.py` expects and dials tickets. A stranger is whoever has neither shown such a ticket nor proved the job's secret.
"""

import asyncio
import os
import socket
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from struct import Struct
from time import monotonic
from typing import NamedTuple

from decentral.runtime.transport.forks import close_in_forks
from decentral.runtime.transport.job_key import SALT_BYTES, get_salt
from decentral.runtime.transport.links import NO_ANSWER
from decentral.runtime.transport.tcp.addresses import Address
from decentral.runtime.transport.tcp.event_loop import Tasks

TICKET_BYTES = 16
FOR_SESSION = bytes(TICKET_BYTES)
CONNECT_S = 3.5
"""Seconds for TCP to connect, in which it sends its first packet three times."""
HANDSHAKE_S = 15.0
"""Seconds in which a new connection must show an expected ticket, or prove the secret."""
SILENT_S = 5.0
"""Seconds without a message after which a session ends. Links go on; a new session is dialed if needed."""
MOST_PENDING = 128
"""The most connections that have not done so yet. A further one ends the oldest of the host that has the most."""
MAGIC = b"decentral"
VERSION = 3
PREFACE = Struct(f"<{len(MAGIC)}sB{TICKET_BYTES}s")  # magic, version, ticket
_GREETING = Struct(f"<{len(MAGIC)}sB?")  # magic, version, whether the user has set a secret; the salt follows
# Keepalive packets are to keep the connection open in routers. The high count prevents them from ending a link.
# macOS calls the idle time TCP_KEEPALIVE.
_KEEPALIVE = {"TCP_KEEPIDLE": 25, "TCP_KEEPALIVE": 25, "TCP_KEEPINTVL": 25, "TCP_KEEPCNT": 127}
_ACCEPT_PAUSE_S = 0.1


class RefusedError(ConnectionError):
    """Something answers at an address, but not the endpoint that is wanted; the message says what."""


class WrongSecretError(RefusedError):
    """The endpoint at an address has another secret.

    The message completes the words "this process has", as in "no secret, and the job has one".
    """


def describe_failure(error: OSError) -> str:
    """Describe in a few words why an address could not be dialed."""
    if isinstance(error, TimeoutError):
        return NO_ANSWER
    if isinstance(error, socket.gaierror):
        return "unknown host"
    if isinstance(error, WrongSecretError):
        return "another secret"
    if isinstance(error, ssl.SSLError):
        return f"TLS failed, {error.reason}"
    if error.errno:
        return os.strerror(error.errno).lower()
    return str(error) or "connection closed"


class Dialed(NamedTuple):
    """A connection whose listener has accepted the preface."""

    connection: socket.socket
    round_trip_s: float
    has_secret: bool  # whether the user has set one for the listener's job
    salt: bytes  # of the listener's certificate


async def dial(address: Address, ticket: bytes) -> Dialed:
    """Connect to an endpoint; raises OSError if none accepts the ticket at any of the host's addresses."""
    *earlier, last = await _resolve(address)
    for family, socket_address in earlier:
        with suppress(OSError):  # only the last address's error is raised
            return await _dial(family, socket_address, ticket)
    return await _dial(*last, ticket)


async def _resolve(address: Address) -> list[tuple[int, tuple[object, ...]]]:
    try:
        entries = socket.getaddrinfo(*address, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except UnicodeError as error:  # such as two dots in a row
        raise socket.gaierror(str(error)) from None
    except socket.gaierror:  # a host name, whose lookup may take long and must not block the loop
        entries = await asyncio.get_running_loop().getaddrinfo(*address, type=socket.SOCK_STREAM)
    return [(family, socket_address) for family, *_, socket_address in entries]


async def _dial(family: int, socket_address: tuple[object, ...], ticket: bytes) -> Dialed:
    loop = asyncio.get_running_loop()
    connection = socket.socket(family, socket.SOCK_STREAM)
    try:
        _prepare(connection)
        began = monotonic()
        async with asyncio.timeout(CONNECT_S):
            await loop.sock_connect(connection, socket_address)
        connected = monotonic()
        await loop.sock_sendall(connection, PREFACE.pack(MAGIC, VERSION, ticket))
        has_secret = await _read_greeting(connection)
        async with asyncio.timeout(HANDSHAKE_S):
            salt = await _read_exactly(connection, SALT_BYTES)
    except BaseException:
        connection.close()
        raise
    round_trip_s = min(connected - began, monotonic() - connected)  # TCP's handshake and the greeting took one each
    return Dialed(connection, round_trip_s, has_secret, salt)


async def _read_greeting(connection: socket.socket) -> bool:
    """Check the listener's greeting, and return whether the user has set a secret for the listener."""
    try:
        async with asyncio.timeout(HANDSHAKE_S):
            magic, version, has_secret = _GREETING.unpack(await _read_exactly(connection, _GREETING.size))
    except OSError:
        magic = None
    if magic != MAGIC:
        raise RefusedError("another program answers, or a job without `survive`")
    if version != VERSION:
        raise RefusedError("another release of decentral answers")
    return bool(has_secret)


async def _read_exactly(connection: socket.socket, size: int) -> bytes:
    content = b""
    while len(content) < size:
        more = await asyncio.get_running_loop().sock_recv(connection, size - len(content))
        if not more:
            raise ConnectionResetError("connection closed")
        content += more
    return content


def _prepare(connection: socket.socket) -> None:
    close_in_forks(connection).setblocking(False)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _KEEPALIVE.items():
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


class Listener:
    """Accepts the connections of one port; all methods are called in the event loop.

    Args:
        open_session: takes over a connection that asks for a session, with the salt that was sent over it; returns once
            the session is authenticated or closed.
    """

    def __init__(
        self,
        listening: socket.socket,
        has_secret: bool,
        open_session: Callable[[socket.socket, bytes], Awaitable[None]],
    ) -> None:
        self._listening = listening
        self._greeting = _GREETING.pack(MAGIC, VERSION, has_secret)
        self._open_session = open_session
        self._expected: dict[bytes, asyncio.Future[socket.socket]] = {}
        self._pending: dict[asyncio.Task[None], str] = {}  # the task and host of each unproven connection, oldest first
        self._tasks = Tasks()

    def start(self) -> None:
        """Begin to accept."""
        self._tasks.start(self._accept())

    def expect(self, ticket: bytes) -> "asyncio.Future[socket.socket]":
        """Return a future for the connection that will show this ticket; cancel the future to withdraw the ticket."""
        arrival = asyncio.get_running_loop().create_future()
        self._expected[ticket] = arrival
        arrival.add_done_callback(lambda _: self._expected.pop(ticket, None))
        return arrival

    async def _accept(self) -> None:
        while True:
            try:
                connection, (host, *_) = await asyncio.get_running_loop().sock_accept(self._listening)
            except OSError:  # such as too many open files
                await asyncio.sleep(_ACCEPT_PAUSE_S)
                continue
            if len(self._pending) >= MOST_PENDING:
                self._end_oldest()
            task = self._tasks.start(self._admit(connection))
            self._pending[task] = host
            task.add_done_callback(lambda ended: self._pending.pop(ended, None))
            await asyncio.sleep(0)  # so that the task owns its connection, and a flood does not starve the loop

    def _end_oldest(self) -> None:
        ((busiest, _),) = Counter(self._pending.values()).most_common(1)
        oldest = next(task for task, host in self._pending.items() if host == busiest)
        del self._pending[oldest]
        oldest.cancel()

    async def _admit(self, connection: socket.socket) -> None:
        """Pass a new connection to whoever expects its ticket, or open a session over it."""
        salt = get_salt()
        with suppress(OSError):  # a stranger, or a connection that has failed or timed out
            async with asyncio.timeout(HANDSHAKE_S):
                try:
                    ticket = await self._read_ticket(connection, salt)
                except BaseException:
                    connection.close()
                    raise
                if ticket == FOR_SESSION:
                    await self._open_session(connection, salt)
                else:
                    self._expected.pop(ticket).set_result(connection)

    async def _read_ticket(self, connection: socket.socket, salt: bytes) -> bytes:
        """Answer a connection's preface, and return its ticket; raises OSError if the connection is of no use."""
        _prepare(connection)
        magic, version, ticket = PREFACE.unpack(await _read_exactly(connection, PREFACE.size))
        is_expected = ticket in self._expected and not self._expected[ticket].done()
        if magic != MAGIC or not (is_expected or ticket == FOR_SESSION):
            raise ConnectionRefusedError
        connection.send(self._greeting + salt)  # a new connection has room for it
        if version != VERSION:  # checked after the greeting, from which the other end learns that the releases differ
            raise ConnectionRefusedError
        return bytes(ticket)

    async def close(self) -> None:
        """Free the port, and end the pending connections."""
        await self._tasks.cancel()
        self._listening.close()
