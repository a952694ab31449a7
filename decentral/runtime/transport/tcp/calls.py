"""How a node calls another through the endpoints of both, and gets sealed streams to it.

A node listens on a line, whose random name it publishes as part of its `Contact`. A call names that line, and brings a
key for each direction and a ticket for each connection. Whichever endpoint has dialed their session dials those, so a
node without an open port can call and be called.
"""

import asyncio
import json
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count
from math import ceil
from secrets import token_hex
from typing import Any, NamedTuple, Protocol

from decentral.runtime.transport.links import CLOSED
from decentral.runtime.transport.tcp.addresses import LOOPBACK, Address
from decentral.runtime.transport.tcp.endpoint import Endpoint, describe_failure
from decentral.runtime.transport.tcp.event_loop import run_in_loop
from decentral.runtime.transport.tcp.listener import CONNECT_S, HANDSHAKE_S, TICKET_BYTES, dial
from decentral.runtime.transport.tcp.sealed_stream import KEY_BYTES, StreamEnd
from decentral.runtime.transport.tcp.session import Session

ROUND_TRIP_PER_CONNECTION_S = 0.0125
"""A bulk stream has a connection for each such part of its round trip. With Linux's buffers, each carries 2 Gbit/s
over a round trip of this length."""
MOST_CONNECTIONS = 8
LEAST_BBR_ROUND_TRIP_S = 0.005
"""From here on, connections use BBR where the system allows it. The usual CUBIC takes each loss for congestion."""
NOBODY_LISTENS = "nobody listens"
_LOOK_S = 0.05


class Contact(NamedTuple):
    """What it takes to call a node."""

    endpoint: str
    addresses: list[Address]
    line: str

    def to_text(self) -> str:
        """Return the contact as JSON."""
        return json.dumps(self)

    @classmethod
    def from_text(cls, text: str | bytes) -> "Contact":
        """Read what `to_text` has returned."""
        endpoint, addresses, line = json.loads(text)
        return cls(endpoint, [Address(*address) for address in addresses], line)


class Call(NamedTuple):
    """A call as the node that is called gets it."""

    words: list[Any]
    ends: list[StreamEnd]


class Line(NamedTuple):
    """Where a node is called, until it closes the line."""

    contact: Contact
    close: Callable[[], None]


class Port(Protocol):
    """An endpoint as a node uses it, from any thread; it may be that of the node's supervisor."""

    def listen(self, answer: Callable[[Call], None]) -> Line:
        """Pass all calls on a new line to a function, which must not wait."""

    def call(self, contact: Contact, words: Sequence[Any], are_bulk: Sequence[bool]) -> list[StreamEnd]:
        """Return new streams to a node: one for each entry of `are_bulk`, which says whether it is to fill the link.

        Raises:
            ConnectionError: the node cannot be reached, or does not listen; the message names what was dialed.
        """

    def reach(self, contact: Contact) -> None:
        """Dial a node's endpoint, so that the node can call although it cannot dial; raises as `call` does."""


class _Offer(NamedTuple):
    """One stream of a call; all bytes are in hexadecimal digits."""

    tickets: list[str]
    caller_key: str
    callee_key: str

    @classmethod
    def draw(cls, connections: int) -> "_Offer":
        return cls([token_hex(TICKET_BYTES) for _ in range(connections)], token_hex(KEY_BYTES), token_hex(KEY_BYTES))

    def build_end(self, connections: list[socket.socket], is_caller: bool) -> StreamEnd:
        keys = bytes.fromhex(self.caller_key), bytes.fromhex(self.callee_key)
        return StreamEnd(connections, *(keys if is_caller else reversed(keys)))


class Calls:
    """The `Port` of an endpoint of this process."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._lines: dict[str, Callable[[Call], None]] = {}
        self._numbers = count()
        self._answers: dict[int, asyncio.Future[bool]] = {}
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
        """Call a node that has the same endpoint, which dials itself."""
        if contact.line not in self._lines:
            raise ConnectionRefusedError(NOBODY_LISTENS)
        offers = [_Offer.draw(1) for _ in are_bulk]
        own = Address(self._endpoint.place.loopback or LOOPBACK, self._endpoint.port)
        answering = self._endpoint.tasks.start(self._answer(contact.line, words, offers, self._open(offers, None)))
        ends = await _collect_ends(offers, self._open(offers, own), is_caller=True)
        await answering
        return ends

    async def _call_other(self, contact: Contact, words: list[Any], are_bulk: Sequence[bool]) -> list[StreamEnd]:
        session = await self._endpoint.reach(contact.endpoint, contact.addresses)
        width = min(max(ceil(session.round_trip_s / ROUND_TRIP_PER_CONNECTION_S), 1), MOST_CONNECTIONS)
        offers = [_Offer.draw(width if is_bulk else 1) for is_bulk in are_bulk]
        # The end that listens must expect the tickets before the other one dials.
        arrivals = self._open(offers, None) if session.dialed is None else []
        try:
            await self._ask(session, contact.line, words, offers)
        except BaseException:
            _withdraw(arrivals)
            raise
        ends = await _collect_ends(offers, arrivals or self._open(offers, session.dialed), is_caller=True)
        _choose_congestion_control(ends, session)
        return ends

    async def _ask(self, session: Session, line: str, words: list[Any], offers: list[_Offer]) -> None:
        """Send a call, and return once the other endpoint has accepted it."""
        number = next(self._numbers)
        answer = self._answers[number] = asyncio.get_running_loop().create_future()
        session.send("call", number, line, words, offers)
        while not answer.done() and session.is_open:
            await asyncio.wait([answer], timeout=_LOOK_S)
        del self._answers[number]
        if not answer.done():
            raise ConnectionResetError(CLOSED)
        if not answer.result():
            raise ConnectionRefusedError(NOBODY_LISTENS)

    def _take_answer(self, _: Session, number: int, is_accepted: bool) -> None:
        if (answer := self._answers.get(number)) is not None:
            answer.set_result(is_accepted)

    def _take_call(self, session: Session, number: int, line: str, words: list[Any], offered: list[Any]) -> None:
        if line in self._lines:
            offers = [_Offer(*fields) for fields in offered]
            self._endpoint.tasks.start(self._answer(line, words, offers, self._open(offers, session.dialed), session))
        session.send("answer", number, line in self._lines)

    async def _answer(
        self,
        line: str,
        words: list[Any],
        offers: list[_Offer],
        arrivals: "list[asyncio.Future[socket.socket]]",
        session: Session | None = None,
    ) -> None:
        with suppress(OSError):  # the caller learns of it too
            ends = await _collect_ends(offers, arrivals, is_caller=False)
            if session is not None:
                _choose_congestion_control(ends, session)
            if (answer := self._lines.get(line)) is not None:
                answer(Call(words, ends))
            else:
                for end in ends:
                    end.close()

    def _open(self, offers: list[_Offer], address: Address | None) -> "list[asyncio.Future[socket.socket]]":
        """Return the future connection of each ticket, which is dialed at an address, or else expected."""
        tickets = [bytes.fromhex(ticket) for offer in offers for ticket in offer.tickets]
        if address is None:
            return [self._endpoint.listener.expect(ticket) for ticket in tickets]
        return [self._endpoint.tasks.start(_dial_ticket(address, ticket)) for ticket in tickets]


async def _dial_ticket(address: Address, ticket: bytes) -> socket.socket:
    try:
        return (await dial(address, ticket)).connection
    except OSError as error:
        raise ConnectionError(f"{address}: {describe_failure(error)}") from error


async def _collect_ends(
    offers: list[_Offer], arrivals: "list[asyncio.Future[socket.socket]]", is_caller: bool
) -> list[StreamEnd]:
    """Return the streams once all of their connections are there; or close all, and raise OSError."""
    try:
        async with asyncio.timeout(CONNECT_S + HANDSHAKE_S):
            connections = iter([await arrival for arrival in arrivals])
    except BaseException:
        _withdraw(arrivals)
        raise
    return [offer.build_end([next(connections) for _ in offer.tickets], is_caller) for offer in offers]


def _withdraw(arrivals: "list[asyncio.Future[socket.socket]]") -> None:
    for arrival in arrivals:
        if not arrival.cancel() and not arrival.cancelled() and arrival.exception() is None:
            arrival.result().close()


def _choose_congestion_control(ends: list[StreamEnd], session: Session) -> None:
    if session.round_trip_s < LEAST_BBR_ROUND_TRIP_S or not hasattr(socket, "TCP_CONGESTION"):
        return
    for end in ends:
        for connection in end.connections:
            with suppress(OSError):  # the system lacks it, or allows it only to root
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
