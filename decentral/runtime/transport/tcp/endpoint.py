"""An endpoint: one process's listening port, and its TLS sessions with the other endpoints of its job.

`Calls` and the job's replicated store send their messages over these sessions. An endpoint works in the thread of
`event_loop.py`.

A session carries only short messages. The tensors of a link travel over streams, which are separate connections that
`Calls` arranges over a session, and that outlive it. A session `carries_links` if it may be used to arrange them.
"""

import asyncio
import os
import socket
import ssl
from collections import deque
from collections.abc import Callable, Sequence
from secrets import token_hex
from typing import Any, NamedTuple

from decentral.runtime.transport.job_key import adopt_salt, get_salt
from decentral.runtime.transport.secret import describe_mismatch, find_secret, read_secret
from decentral.runtime.transport.tcp.addresses import Address, Place
from decentral.runtime.transport.tcp.certificates import derive_contexts
from decentral.runtime.transport.tcp.event_loop import Tasks, get_loop, run_in_loop
from decentral.runtime.transport.tcp.listener import (
    FOR_SESSION,
    HANDSHAKE_S,
    SILENT_S,
    Listener,
    RefusedError,
    WrongSecretError,
    describe_failure,
    dial,
)
from decentral.runtime.transport.tcp.session import Session

TICK_S = 0.5
"""Seconds between two checks of all sessions."""
_YIELDS = "the job there yields to this one"
_ANOTHER_PROCESS = "another process of the job answers"
_BEAT_TICKS = 2  # without a sent message, after which a heartbeat is sent
_SPARE_TICKS = 20  # after which a second session with the same peer is closed; no call that uses it takes so long
_NEXT_ADDRESS_S = 0.25  # after which a further address is tried beside the earlier ones
_LOOK_S = 0.02  # While it dials, `reach` looks for a session this often, because the peer may dial first.


class Hello(NamedTuple):
    """The first message of each end of a session."""

    job: str  # the job's name; empty if the sender belongs to no job yet
    sender: str  # the id of the sending endpoint
    receiver: str  # the id of the endpoint that the sender wants; empty for any
    seen_as: list[Any]  # the receiver's host as the sender knows it, and its port, or 0
    allows_links: bool  # whether the session uses an interface on which the sender allows links
    round_trip_s: float = 0.0  # as the end that dials has measured it
    refusal: str = ""  # why the end that listens refuses the session
    program: str = ""  # a digest of what the sender's job runs
    step: int = -1  # the step of the sender's job; negative unless that trains


class Endpoint:
    """A listening port and its sessions.

    Any thread may call `start`, `close` and `list_addresses`. All other methods must be called in the event loop.

    Args:
        job: a random name that all endpoints of the job share; empty until this endpoint has met another.
        secret: what the other end of each session must prove; by default that of `find_secret`.

    Attributes:
        id: a random name of this endpoint.
        handlers: by a message's first word, the function that is called with the session and the other words.
        on_change: called after a session has begun or ended.
        known_addresses: by endpoint id, the addresses that the endpoint has published in the job's replicated store.
            The store keeps them up to date, and they are dialed in place of those given to `reach`.
        program, step: what this endpoint says of its job in a `Hello`.
        is_seeking: whether this endpoint knows its job only by name, and lets any member that trains dial it.
        yields_to: whether this endpoint gives up its job for the other job of a caller.
        on_invitation: called with the id of a wanted peer at whose address a job has yielded to this one.
        refusals: how many incoming connections have failed the TLS handshake, which proves the secret.

    Raises:
        ConfigError: the user's secret is too short.
        MissingEnvironmentError: the required port is taken or forbidden.
    """

    def __init__(self, place: Place, job: str = "", secret: bytes | None = None) -> None:
        self.place = place
        self.job = job
        self.id = token_hex(6)
        self._secret = secret or find_secret()
        derive_contexts(self._secret, get_salt())  # now, so that a failure is not taken for that of a connection
        listening = place.open_socket()
        self.port: int = listening.getsockname()[1]
        self.listener = Listener(listening, read_secret() is not None, self._accept_session)
        self.sessions: list[Session] = []
        self.handlers: dict[str, Callable[..., None]] = {}
        self.on_change: Callable[[], None] = lambda: None
        self.known_addresses: dict[str, list[Address]] = {}
        self.program = ""
        self.step = -1
        self.is_seeking = False
        self.yields_to: Callable[[Hello], bool] = lambda _: False
        self.on_invitation: Callable[[str], None] = lambda _: None
        self.refusals = 0
        self.tasks = Tasks()
        self.is_closed = False
        self._process = os.getpid()
        self._learned: deque[Address] = deque(maxlen=4)  # this endpoint's addresses in its latest sessions
        self._dialing: dict[str, asyncio.Task[str]] = {}  # by peer

    def start(self) -> None:
        """Begin to accept connections, once all handlers are set."""
        run_in_loop(self._start())

    async def _start(self) -> None:
        self.listener.start()
        self.tasks.start(self._watch_sessions())

    @property
    def is_open_here(self) -> bool:
        """Whether the endpoint is open, and belongs to this process and not to a parent that has forked it."""
        return not self.is_closed and self._process == os.getpid()

    def list_addresses(self) -> list[Address]:
        """Return the addresses that other endpoints should dial."""
        return self.place.list_addresses(self.port, self._learned.copy())

    def find_session(self, peer: str) -> Session | None:
        """Return the session over which to link with the endpoint `peer`; None if there is none.

        If both endpoints have dialed, both choose the newest session that the endpoint with the lower id has dialed.
        """

        def is_dialed_by_lower_id(session: Session) -> bool:
            has_peer_dialed = session.dialed is None
            return has_peer_dialed == (peer < self.id)

        sessions = [session for session in self.sessions if session.peer == peer and session.carries_links]
        return max(reversed(sessions), key=is_dialed_by_lower_id, default=None)

    async def reach(self, peer: str, addresses: Sequence[Address]) -> Session:
        """Return a session with the endpoint `peer`; dial its addresses if there is no session yet.

        Raises:
            ConnectionError: no session came about; the message names each address and what happened there.
        """
        dialing = None
        while (session := self.find_session(peer)) is None:
            if self.is_closed:
                raise ConnectionAbortedError("the port is closed")
            if dialing is None:
                dialing = self._dialing.get(peer) or self._start_dialing(peer, addresses)
            elif dialing.done():
                raise ConnectionError(dialing.result() or "the connection is not on the interface that was named")
            await asyncio.wait([dialing], timeout=_LOOK_S)
        return session

    def _start_dialing(self, peer: str, addresses: Sequence[Address]) -> "asyncio.Task[str]":
        dialing = self.tasks.start(self._dial_any(peer, addresses))
        self._dialing[peer] = dialing
        dialing.add_done_callback(lambda _: self._dialing.pop(peer))
        return dialing

    async def _dial_any(self, peer: str, addresses: Sequence[Address]) -> str:
        """Dial the addresses of an endpoint until one leads to it; return a description of the failed attempts."""
        failures: list[str] = []

        async def attempt(address: Address) -> None:
            try:
                if (await self.dial_session(address, peer)).peer != peer:
                    failures.append(f"{address}: {_ANOTHER_PROCESS}")
            except OSError as error:
                failures.append(f"{address}: {describe_failure(error)}")

        attempts: set[asyncio.Task[None]] = set()
        untried = deque(self.known_addresses.get(peer, addresses))
        while (untried or attempts) and self.find_session(peer) is None:
            if untried:
                attempts.add(self.tasks.start(attempt(untried.popleft())))
            _, attempts = await asyncio.wait(attempts, timeout=_NEXT_ADDRESS_S, return_when=asyncio.FIRST_COMPLETED)
        return "; ".join(failures)

    async def dial_session(self, address: Address, peer: str = "") -> Session:
        """Open a session with the endpoint at an address. If this endpoint has no job yet, it joins the other's job.

        Raises:
            WrongSecretError: the other endpoint has another secret.
            OSError: nothing answers there, or not the wanted `peer`. Another member of this endpoint's job is accepted
                if it has no session with this endpoint yet.
        """
        dialed = await dial(address, FOR_SESSION)
        contexts = derive_contexts(self._secret, dialed.salt)
        async with asyncio.timeout(HANDSHAKE_S):
            try:
                session = await Session.start_tls(dialed.connection, contexts, has_dialed=True)
            except ssl.SSLCertVerificationError:
                raise WrongSecretError(describe_mismatch(job_has_variable=dialed.has_secret)) from None
            session.dialed = Address(session.other_host, address.port)
            session.round_trip_s = dialed.round_trip_s
            try:
                session.send(*self._build_hello(session, peer, address))
                answer = Hello(*await session.receive())
                if answer.refusal == _YIELDS:
                    self.on_invitation(peer)
                if answer.refusal:
                    raise RefusedError(answer.refusal)
            except BaseException:
                session.abort()
                raise
        if not self.job:
            adopt_salt(dialed.salt)
        self.job = answer.job
        self._add_session(session, answer)
        return session

    async def _accept_session(self, connection: socket.socket, salt: bytes) -> None:
        try:
            session = await Session.start_tls(connection, derive_contexts(self._secret, salt), has_dialed=False)
        except OSError:
            self.refusals += 1
            raise
        try:
            hello = Hello(*await session.receive())
        except BaseException:
            session.abort()
            raise
        answer = self._build_hello(session, hello.sender, Address(session.other_host, 0))
        if refusal := self._find_refusal(hello):
            session.send(*answer._replace(job="", refusal=refusal))
            await session.close()
            return
        session.send(*answer)
        session.round_trip_s = hello.round_trip_s
        self._add_session(session, hello)

    def _build_hello(self, session: Session, receiver: str, seen_as: Address) -> Hello:
        allows_links = self.place.allows(session.own_host)
        return Hello(
            self.job, self.id, receiver, list(seen_as), allows_links, session.round_trip_s, "", self.program, self.step
        )

    def _find_refusal(self, hello: Hello) -> str:
        """Return why an incoming session is refused; empty if it is accepted."""
        if self.is_seeking and not self.is_closed:
            return "" if hello.job == self.job and hello.step >= 0 else "no job runs there"
        if hello.job not in ("", self.job) and not self.is_closed and self.yields_to(hello):
            return _YIELDS
        if not self.job or self.is_closed:
            return "no job runs there"
        if hello.job not in ("", self.job):
            return "another job answers"
        # A member behind NAT may know only the process that had this address before a reboot.
        is_only_way = hello.job == self.job and all(session.peer != hello.sender for session in self.sessions)
        if hello.sender == self.id or not (hello.receiver in ("", self.id) or is_only_way):
            return _ANOTHER_PROCESS
        return ""

    def _add_session(self, session: Session, hello: Hello) -> None:
        session.peer = hello.sender
        is_allowed_here = self.place.allows(session.own_host)
        session.carries_links = is_allowed_here and hello.allows_links
        if is_allowed_here:
            # Remember this endpoint's address as each end sees it, for `list_addresses`. If this end has dialed, the
            # peer reports port 0. Assume then that a router in between forwards the listening port, as clouds do.
            seen_host, seen_port = hello.seen_as
            for address in (Address(session.own_host, self.port), Address(seen_host, seen_port or self.port)):
                if address not in self._learned:
                    self._learned.appendleft(address)
        self.sessions.append(session)
        self.tasks.start(self._read_messages(session))
        self.on_change()

    async def _read_messages(self, session: Session) -> None:
        try:
            while True:
                try:
                    words = await session.receive()
                except OSError:  # the session has ended
                    return
                if words:  # a heartbeat has none
                    self.handlers[words[0]](session, *words[1:])
        finally:
            session.abort()
            self.sessions.remove(session)
            self.on_change()

    async def _watch_sessions(self) -> None:
        """Send heartbeats, and end silent sessions and spare ones.

        A session is spare if this end has dialed it and `find_session` prefers another one. Durations are counted in
        ticks and not by the clock, so that a pause of this process does not make its peers look silent.
        """
        while True:
            await asyncio.sleep(TICK_S)
            for session in self.sessions:
                session.silent_ticks += 1
                session.quiet_ticks += 1
                is_spare = session.dialed is not None and self.find_session(session.peer) not in (None, session)
                session.spare_ticks = session.spare_ticks + 1 if is_spare else 0
                if session.silent_ticks * TICK_S > SILENT_S or session.spare_ticks > _SPARE_TICKS:
                    session.abort()
                elif session.quiet_ticks >= _BEAT_TICKS:
                    session.send()

    def close(self, *, wait: bool = True) -> None:
        """Free the port, and end the sessions once their messages have arrived. Streams stay open.

        Args:
            wait: whether to return only when all is closed. A finalizer must not wait: the garbage collector runs it
                in any thread, which may hold a lock that the loop needs.
        """
        if not self.is_open_here:
            return
        self.is_closed = True
        closing = asyncio.run_coroutine_threadsafe(self._close(), get_loop())
        if wait:
            closing.result()

    async def _close(self) -> None:
        await self.listener.close()
        await asyncio.gather(*(session.close() for session in self.sessions))
        await self.tasks.cancel()
