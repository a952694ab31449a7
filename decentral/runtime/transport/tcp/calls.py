"""How a node calls another node through their endpoints, and gets encrypted streams to it.

One endpoint may serve several listeners, so each listens on a line, whose random name it publishes in its `Contact`. A
call names the line, and brings a key for each direction and a ticket for each connection. The endpoint that has dialed
the session also dials these connections, so a node without an open port can both call and be called.
"""

import asyncio
import json
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count
from math import ceil
from secrets import token_hex
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from decentral.runtime.transport.links import CLOSED
from decentral.runtime.transport.tcp.addresses import LOOPBACK, Address
from decentral.runtime.transport.tcp.encrypted_stream import KEY_BYTES, StreamEnd
from decentral.runtime.transport.tcp.event_loop import run_in_loop
from decentral.runtime.transport.tcp.listener import CONNECT_S, HANDSHAKE_S, TICKET_BYTES, describe_failure, dial

if TYPE_CHECKING:
    from decentral.runtime.transport.tcp.endpoint import Endpoint
    from decentral.runtime.transport.tcp.session import Session

ROUND_TRIP_PER_CONNECTION_S = 0.0125
"""A bulk stream gets one connection for each this many seconds of its round trip. With Linux's buffers, a connection
carries 2 Gbit/s over a round trip of this length."""
MOST_CONNECTIONS = 8
LEAST_BBR_ROUND_TRIP_S = 0.005
"""From this round trip on, connections use BBR where it is allowed. The usual CUBIC takes any loss for congestion."""
NOBODY_LISTENS = "nobody listens"
_LOOK_S = 0.05  # how often a caller checks that the session is still open


class Contact(NamedTuple):
    """What another node needs in order to call a node."""

    endpoint: str  # the id of the node's endpoint
    addresses: list[Address]  # at which that endpoint may be dialed
    line: str  # the name of the node's line

    def to_text(self) -> str:
        """Return the contact as JSON."""
        return json.dumps(self)

    @classmethod
    def from_text(cls, text: str | bytes) -> "Contact":
        """Read what `to_text` has returned."""
        endpoint, addresses, line = json.loads(text)
        return cls(endpoint, [Address(*address) for address in addresses], line)


class Call(NamedTuple):
    """An incoming call: what the caller says about itself, and this node's ends of the new streams."""

    words: list[Any]
    ends: list[StreamEnd]


class Line(NamedTuple):
    """A node's registration for calls: the contact to publish, and the function that ends the registration."""

    contact: Contact
    close: Callable[[], None]


class Port(Protocol):
    """An endpoint as a node uses it, from any thread. The endpoint may belong to the node's supervisor."""

    def listen(self, answer: Callable[[Call], None]) -> Line:
        """Open a new line, and pass each call on it to `answer`, which must not block."""

    def call(self, contact: Contact, words: Sequence[Any], are_bulk: Sequence[bool]) -> list[StreamEnd]:
        """Call a node, and return this node's ends of new streams to it.

        Args:
            words: values for JSON, which the other node gets as `Call.words`.
            are_bulk: one entry for each stream: whether the stream should get enough connections to fill the network.

        Raises:
            ConnectionError: the node cannot be reached, or does not listen; the message names what was dialed.
        """

    def reach(self, contact: Contact) -> None:
        """Open a session with a node's endpoint, so that the node can call even if it cannot dial this endpoint.

        Raises:
            ConnectionError: the endpoint cannot be reached.
        """


class _Offer(NamedTuple):
    """The tickets and keys that a caller proposes for one stream, in hexadecimal digits."""

    tickets: list[str]
    caller_key: str
    callee_key: str

    @classmethod
    def draw(cls, connections: int) -> "_Offer":
        return cls([token_hex(TICKET_BYTES) for _ in range(connections)], token_hex(KEY_BYTES), token_hex(KEY_BYTES))

    def build_end(self, connections: list[socket.socket], is_caller: bool) -> StreamEnd:
        caller_key = bytes.fromhex(self.caller_key)
        callee_key = bytes.fromhex(self.callee_key)
        if is_caller:
            return StreamEnd(connections, send_key=caller_key, receive_key=callee_key)
        return StreamEnd(connections, send_key=callee_key, receive_key=caller_key)


class Calls:
    """Implements `Port` for an endpoint of this process. Its private methods run in the event loop."""

    def __init__(self, endpoint: "Endpoint") -> None:
        self._endpoint = endpoint
        self._lines: dict[str, Callable[[Call], None]] = {}
        self._numbers = count()
        self._answers: dict[int, asyncio.Future[bool]] = {}  # by a call's number: whether the other end accepts it
        endpoint.handlers.update(call=self._take_call, answer=self._take_answer)

    def listen(self, answer: Callable[[Call], None]) -> Line:
        name = token_hex(8)
        self._lines[name] = answer

        def close() -> None:
            self._lines.pop(name, None)

        return Line(Contact(self._endpoint.id, self._endpoint.list_addresses(), name), close)

    def reach(self, contact: Contact) -> None:
        if contact.endpoint != self._endpoint.id:
            run_in_loop(self._endpoint.reach(contact.endpoint, contact.addresses))

    def call(self, contact: Contact, words: Sequence[Any], are_bulk: Sequence[bool]) -> list[StreamEnd]:
        call = self._call_within if contact.endpoint == self._endpoint.id else self._call_other
        try:
            return run_in_loop(call(contact, [*words], are_bulk))
        except OSError as error:
            raise ConnectionError(describe_failure(error)) from error

    async def _call_within(self, contact: Contact, words: list[Any], are_bulk: Sequence[bool]) -> list[StreamEnd]:
        """Call a node that uses the same endpoint, which therefore dials itself."""
        if contact.line not in self._lines:
            raise ConnectionRefusedError(NOBODY_LISTENS)
        offers = [_Offer.draw(1) for _ in are_bulk]
        our_address = Address(self._endpoint.place.loopback or LOOPBACK, self._endpoint.port)
        expected = self._expect(offers)
        answering = self._endpoint.tasks.start(self._answer(contact.line, words, offers, expected))
        ends = await _collect_ends(offers, self._dial(offers, our_address), is_caller=True)
        await answering
        return ends

    async def _call_other(self, contact: Contact, words: list[Any], are_bulk: Sequence[bool]) -> list[StreamEnd]:
        session = await self._endpoint.reach(contact.endpoint, contact.addresses)
        bulk_connections = min(max(ceil(session.round_trip_s / ROUND_TRIP_PER_CONNECTION_S), 1), MOST_CONNECTIONS)
        offers = [_Offer.draw(bulk_connections if is_bulk else 1) for is_bulk in are_bulk]
        # The end that listens must expect the tickets before the other end dials.
        arrivals = self._expect(offers) if session.dialed is None else []
        try:
            await self._ask(session, contact.line, words, offers)
        except BaseException:
            _withdraw(arrivals)
            raise
        if session.dialed is not None:
            arrivals = self._dial(offers, session.dialed)
        ends = await _collect_ends(offers, arrivals, is_caller=True)
        _choose_congestion_control(ends, session)
        return ends

    async def _ask(self, session: "Session", line: str, words: list[Any], offers: list[_Offer]) -> None:
        """Send a call, and return once the other endpoint has accepted it."""
        number = next(self._numbers)
        answer = asyncio.get_running_loop().create_future()
        self._answers[number] = answer
        session.send("call", number, line, words, offers)
        while not answer.done() and session.is_open:
            await asyncio.wait([answer], timeout=_LOOK_S)
        del self._answers[number]
        if not answer.done():
            raise ConnectionResetError(CLOSED)
        if not answer.result():
            raise ConnectionRefusedError(NOBODY_LISTENS)

    def _take_answer(self, _: "Session", number: int, is_accepted: bool) -> None:
        if (answer := self._answers.get(number)) is not None:
            answer.set_result(is_accepted)

    def _take_call(self, session: "Session", number: int, line: str, words: list[Any], offered: list[Any]) -> None:
        if line in self._lines:
            offers = [_Offer(*fields) for fields in offered]
            arrivals = self._expect(offers) if session.dialed is None else self._dial(offers, session.dialed)
            self._endpoint.tasks.start(self._answer(line, words, offers, arrivals, session))
        session.send("answer", number, line in self._lines)

    async def _answer(
        self,
        line: str,
        words: list[Any],
        offers: list[_Offer],
        arrivals: "list[asyncio.Future[socket.socket]]",
        session: "Session | None" = None,
    ) -> None:
        """Wait for the connections of an incoming call, and pass the streams to the line's function."""
        try:
            ends = await _collect_ends(offers, arrivals, is_caller=False)
            if session is not None:
                _choose_congestion_control(ends, session)
        except OSError:  # the caller learns of it too
            return
        if (answer := self._lines.get(line)) is not None:
            answer(Call(words, ends))
        else:
            for end in ends:
                end.close()

    def _expect(self, offers: list[_Offer]) -> "list[asyncio.Future[socket.socket]]":
        """Return a future for the connection of each ticket, which the other endpoint will dial."""
        return [self._endpoint.listener.expect(ticket) for ticket in _list_tickets(offers)]

    def _dial(self, offers: list[_Offer], address: Address) -> "list[asyncio.Future[socket.socket]]":
        """Begin to dial a connection for each ticket, and return their futures."""
        return [self._endpoint.tasks.start(_dial_ticket(address, ticket)) for ticket in _list_tickets(offers)]


def _list_tickets(offers: list[_Offer]) -> list[bytes]:
    return [bytes.fromhex(ticket) for offer in offers for ticket in offer.tickets]


async def _dial_ticket(address: Address, ticket: bytes) -> socket.socket:
    try:
        return (await dial(address, ticket)).connection
    except OSError as error:
        raise ConnectionError(f"{address}: {describe_failure(error)}") from error


async def _collect_ends(
    offers: list[_Offer], arrivals: "list[asyncio.Future[socket.socket]]", is_caller: bool
) -> list[StreamEnd]:
    """Return the streams once all their connections have arrived. If one fails, close all and raise OSError."""
    try:
        async with asyncio.timeout(CONNECT_S + HANDSHAKE_S):
            connections = iter([await arrival for arrival in arrivals])
    except BaseException:
        _withdraw(arrivals)
        raise
    return [offer.build_end([next(connections) for _ in offer.tickets], is_caller) for offer in offers]


def _withdraw(arrivals: "list[asyncio.Future[socket.socket]]") -> None:
    """Cancel the connections that are still awaited, and close those that have arrived."""
    for arrival in arrivals:
        if not arrival.done():
            arrival.cancel()
        elif not arrival.cancelled() and arrival.exception() is None:
            arrival.result().close()


def _choose_congestion_control(ends: list[StreamEnd], session: "Session") -> None:
    if session.round_trip_s < LEAST_BBR_ROUND_TRIP_S or not hasattr(socket, "TCP_CONGESTION"):
        return
    for end in ends:
        for connection in end.connections:
            with suppress(OSError):  # the system lacks BBR, or allows it only to root
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
