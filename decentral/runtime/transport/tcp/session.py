"""A TLS connection between two endpoints, which carries short messages: lists that JSON can write, one a line."""

import asyncio
import json
import socket
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from decentral.runtime.transport.tcp.addresses import Address, read_host
from decentral.runtime.transport.tcp.certificates import TlsContexts

MOST_MESSAGE_BYTES = 1 << 26
_CLOSING_S = 2.0


@dataclass(eq=False)
class Session:
    """One end of a session. All methods are called in the thread of the asyncio loop of `event_loop.py`.

    The `Endpoint` that owns the session checks it every `endpoint.TICK_S` seconds, and each check is a tick. It counts
    the ticks here, sends a sign of life over a quiet session, and aborts one that is silent or spare for too long.

    Attributes:
        own_host: the address of this end.
        other_host: that of the other end, as this one sees it.
        peer: the id of the other endpoint.
        dialed: where this end has found the other one; None if that one has dialed.
        carries_links: whether both ends allow links on the interfaces that this session uses.
        round_trip_s: of the path, before this session used it.
        silent_ticks: the ticks since the last message of the other end.
        quiet_ticks: the ticks since the last message of this end.
        spare_ticks: the ticks for which `Endpoint.find_session` has preferred another session with the same peer.
            Only the end that has dialed counts them.
    """

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    own_host: str
    other_host: str
    peer: str = ""
    dialed: Address | None = None
    carries_links: bool = True
    round_trip_s: float = 0.0
    silent_ticks: int = 0
    quiet_ticks: int = 0
    spare_ticks: int = 0

    @classmethod
    async def start_tls(cls, connection: socket.socket, contexts: TlsContexts, *, has_dialed: bool) -> "Session":
        """Take over a connection and shake hands; raises OSError, or `ssl.SSLError` if the secrets differ."""
        try:
            hosts = read_host(connection.getsockname()), read_host(connection.getpeername())
        except OSError:
            connection.close()
            raise
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(MOST_MESSAGE_BYTES)
        protocol = asyncio.StreamReaderProtocol(reader)
        if has_dialed:
            opening = loop.create_connection(
                lambda: protocol, sock=connection, ssl=contexts.dialing, server_hostname=""
            )
        else:
            opening = loop.connect_accepted_socket(lambda: protocol, connection, ssl=contexts.listening)
        transport, _ = await opening
        return cls(reader, asyncio.StreamWriter(transport, protocol, reader, loop), *hosts)

    @property
    def is_open(self) -> bool:
        """Whether messages may still arrive."""
        return not self.writer.is_closing()

    def send(self, *words: Any) -> None:
        """Send a message without waiting; one without words is a sign of life."""
        if self.is_open:
            self.writer.write(json.dumps(words, separators=(",", ":")).encode() + b"\n")
            self.quiet_ticks = 0

    async def receive(self) -> list[Any]:
        """Return the next message; raises OSError once the session has ended."""
        try:
            words = json.loads(await self.reader.readuntil())
        except (asyncio.IncompleteReadError, asyncio.LimitOverrunError, ValueError) as error:
            raise ConnectionResetError("connection closed") from error
        self.silent_ticks = 0
        return list(words)

    def abort(self) -> None:
        """End the session at once."""
        if self.is_open:
            self.writer.transport.abort()

    async def close(self) -> None:
        """End the session once the other end has all messages, or is silent for some seconds."""
        if not self.is_open:
            return
        self.writer.close()
        with suppress(OSError):
            async with asyncio.timeout(_CLOSING_S):
                await self.writer.wait_closed()
