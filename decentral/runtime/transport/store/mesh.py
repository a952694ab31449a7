"""Keeps an endpoint's replica of the job's store up to date with the others. No read waits for another host.

An endpoint's peers are the endpoints with which it has a session. It sends each peer the entries that the peer lacks,
except those of writers with which the peer has a session of its own. That happens in the thread of the event loop.

Each endpoint also writes a card with its addresses and peers. The cards show who can be reached, as in link-state
routing. The oldest endpoint that can be reached is the leader: it decides keys that are written only once. If it goes,
the next oldest takes over. In a partition, each part has its own leader. A majority vote would stop a job on two hosts
as soon as one of them failed.
"""

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from threading import Condition, Event
from time import monotonic
from typing import Any, NamedTuple

from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.replica import Entry, Merge, Replica
from decentral.runtime.transport.tcp.addresses import Address
from decentral.runtime.transport.tcp.endpoint import TICK_S, Endpoint
from decentral.runtime.transport.tcp.event_loop import get_loop, run_in_loop
from decentral.runtime.transport.tcp.session import Session

PAUSE_PER_PEER_S = 0.025
"""Entries that are not urgent, such as counts of steps, are sent after a pause of this length for each peer."""
LONGEST_PAUSE_S = 0.5
LONGEST_REDIAL_S = 30.0
"""The pause before a former peer is dialed again is as long as its absence, up to so many seconds."""
REDIAL_SHARE = 0.1
"""After a long absence, that pause is this share of the absence."""
_CARD = "endpoint/"  # the prefix of the keys of cards
_MESSAGE_BYTES = 1 << 16
_LOOK_S = 0.05
_DIALED_WHEN_ALONE = 4
_FEW_PEERS = 32  # an endpoint with more peers does not tell all of them of each new one


class Card(NamedTuple):
    """What an endpoint tells all others of itself."""

    since: int  # its replica's clock when it joined, which orders endpoints by age
    addresses: list[Address]
    peers: list[str]


@dataclass
class _Peer:
    """What is known of the replica at the other end of a session."""

    versions: dict[str, int] | None = None  # None until it has told them
    direct: set[str] = field(default_factory=set)  # writers from which it gets entries by itself
    has_news: asyncio.Event = field(default_factory=asyncio.Event)
    is_urgent: asyncio.Event = field(default_factory=asyncio.Event)


class _Redial(NamedTuple):
    """When the session with a former peer ended, and when to dial it next."""

    lost_s: float
    due_s: float

    def postpone(self, now_s: float) -> "_Redial":
        absent_s = now_s - self.lost_s
        pause_s = max(min(absent_s, LONGEST_REDIAL_S), REDIAL_SHARE * absent_s)
        return _Redial(self.lost_s, now_s + pause_s)


class Mesh:
    """An endpoint's replica, and its exchange with the peers. Any thread may call the public methods.

    Args:
        endpoint: must not be started yet; the mesh starts it.

    Attributes:
        reachable: the endpoints to which some chain of sessions leads, and this one.
        cards: the latest card of each endpoint that has ever joined.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.reachable = frozenset([endpoint.id])
        self.cards: dict[str, Card] = {}
        self._replica = Replica(endpoint.id)
        self._changed = Condition()  # the lock of the replica
        self._is_leader = False
        self._since: int | None = None  # None until this endpoint belongs to a job
        self._has_caught_up = Event()
        self._is_abandoned = False
        self._peers: dict[Session, _Peer] = {}
        self._direct: list[str] = []  # the ids of the peers
        self._redials: dict[str, _Redial] = {}  # of former peers
        endpoint.handlers.update(versions=self._take_versions, entries=self._take_entries, whole=self._take_whole)
        endpoint.on_change = self._follow_sessions
        endpoint.on_invitation = self._redial_soon
        endpoint.start()

    def begin_job(self, job: str) -> None:
        """Begin a new job with this id, as its first endpoint."""
        self.endpoint.job = job
        run_in_loop(self._begin())

    def join(self, address: Address, peer: str = "") -> None:
        """Join the job of the endpoint at an address, and return once all of its entries are here.

        Raises:
            OSError: as `Endpoint.dial_session` does.
        """
        session = run_in_loop(self.endpoint.dial_session(address, peer))
        while not self._has_caught_up.wait(TICK_S):
            if not session.is_open:
                raise ConnectionResetError("connection closed")
        run_in_loop(self._begin())

    def seek(self, job: str, addresses: Sequence[Address], wait_s: float) -> bool:
        """Join the job with a name, through any of some addresses or any member that dials this endpoint.

        Return False if no address leads to the job, and no member has dialed within `wait_s`. The mesh is then of no
        further use, since it may hold some of that job's entries.
        """
        self.endpoint.is_seeking = True
        self.endpoint.job = job
        deadline_s = monotonic() + wait_s
        dials = asyncio.run_coroutine_threadsafe(self._dial_all(addresses), get_loop())
        while not self._has_caught_up.wait(_LOOK_S):
            if dials.done() and not self.endpoint.sessions and monotonic() > deadline_s:
                return False
        dials.cancel()
        run_in_loop(self._begin())
        return True

    async def _dial_all(self, addresses: Sequence[Address]) -> None:
        await asyncio.gather(*map(self.endpoint.dial_session, addresses), return_exceptions=True)

    def abandon(self) -> None:
        """End all waits for keys, now and later, as if their time were up. Call this when the job is given up."""
        with self._changed:
            self._is_abandoned = True
            self._changed.notify_all()

    async def _begin(self) -> None:
        self.endpoint.is_seeking = False
        self._since = self._replica.clock
        self._write_card()
        self.endpoint.tasks.start(self._redial_peers())

    def read(self, keys: Sequence[str], timeout_s: float = 0.0) -> list[str | None]:
        """Return the values of keys, None for missing ones, after waiting up to `timeout_s` for all of them."""
        with self._changed:
            self._changed.wait_for(lambda: self._is_abandoned or None not in map(self._replica.read, keys), timeout_s)
            return [*map(self._replica.read, keys)]

    def write(self, key: str, merge: Merge, value: str) -> str:
        """Write a key, and return its value afterwards. Only a proposal waits, for the leader's decision."""
        with self._changed:
            is_urgent = self._replica.write(key, merge, value)
            self._announce(is_urgent)
            while (merged := self._replica.read(key)) is None:
                if self.endpoint.is_closed:
                    raise StoreError("the job's store is closed")
                self._changed.wait(TICK_S)
            return merged

    def _announce(self, is_urgent: bool) -> None:
        """Decide proposals if this is the leader, and wake readers and senders. The caller holds the lock."""
        has_decided = self._is_leader and self._replica.decide_all()
        self._changed.notify_all()
        if self._peers:
            get_loop().call_soon_threadsafe(self._wake_senders, is_urgent or has_decided)

    def _wake_senders(self, is_urgent: bool) -> None:
        for peer in self._peers.values():
            peer.has_news.set()
            if is_urgent:
                peer.is_urgent.set()

    def _follow_sessions(self) -> None:
        """After a session has begun or ended, tell the peers this replica's versions and this endpoint's peers."""
        if self.endpoint.is_closed:
            return
        sessions = self.endpoint.sessions
        new_sessions = [session for session in sessions if session not in self._peers]
        for session in self._peers.keys() - sessions:
            self._peers.pop(session).has_news.set()  # which ends its task
            self._redials[session.peer] = _Redial(monotonic(), monotonic() + TICK_S)
        for session in new_sessions:
            self._peers[session] = _Peer()
            self.endpoint.tasks.start(self._send_entries(session, self._peers[session]))
        direct = sorted({session.peer for session in sessions})
        # A peer that is not told of a further session only sends some entries in vain.
        has_lost_peer = not set(self._direct) <= set(direct)
        is_worth_telling = len(direct) <= _FEW_PEERS or has_lost_peer
        self._direct = direct
        with self._changed:
            for session in sessions if is_worth_telling else new_sessions:
                session.send("versions", self._replica.versions, direct)
        self._write_card()

    def _take_versions(self, session: Session, versions: dict[str, int], direct: list[str]) -> None:
        if (peer := self._peers.get(session)) is not None:
            sent = peer.versions or {}
            peer.versions = sent | {writer: max(version, sent.get(writer, 0)) for writer, version in versions.items()}
            peer.direct = {*direct, session.peer} - {self.endpoint.id}
            peer.has_news.set()
            peer.is_urgent.set()

    async def _send_entries(self, session: Session, peer: _Peer) -> None:
        """Send a peer its news for as long as the session lasts. The message `whole` follows the first batch."""
        is_first = True
        with suppress(OSError):  # the session has broken, which `_follow_sessions` handles
            while await peer.has_news.wait() and session in self._peers:
                peer.has_news.clear()
                peer.is_urgent.clear()
                if peer.versions is None:
                    continue
                has_sent = self._send_news(session, peer.versions, peer.direct)
                if is_first:
                    session.send("whole")
                    is_first = False
                await session.writer.drain()
                if has_sent:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(min(PAUSE_PER_PEER_S * len(self._peers), LONGEST_PAUSE_S)):
                            await peer.is_urgent.wait()

    def _send_news(self, session: Session, versions: dict[str, int], skipped: set[str]) -> bool:
        """Send the entries that are newer than a peer's `versions`, and update those. Return whether any were sent."""
        with self._changed:
            news = self._replica.list_news(versions, skipped)
        message: list[Entry] = []
        nbytes = 0
        for entry in news:
            versions[entry.writer] = entry.version
            message.append(entry)
            nbytes += len(entry.key) + len(entry.value)
            if nbytes > _MESSAGE_BYTES or entry is news[-1]:
                session.send("entries", message)
                message = []
                nbytes = 0
        return bool(news)

    def _take_entries(self, session: Session, rows: list[list[Any]]) -> None:
        entries = [Entry(*row) for row in rows]
        if (peer := self._peers.get(session)) is not None and peer.versions is not None:
            for entry in entries:
                peer.versions[entry.writer] = max(entry.version, peer.versions.get(entry.writer, 0))
        with self._changed:
            are_urgent = [self._replica.add(entry) for entry in entries]
            cards = {entry.key for entry in entries if entry.key.startswith(_CARD)}
            for key in cards:
                self._read_card(key)
            if cards:
                self._find_reachable()
            self._announce(any(are_urgent))

    def _take_whole(self, _: Session) -> None:
        self._has_caught_up.set()

    def _write_card(self) -> None:
        if self._since is None:
            return
        card = Card(self._since, self.endpoint.list_addresses(), self._direct)
        with self._changed:
            is_urgent = self._replica.write(_CARD + self.endpoint.id, Merge.LATEST, json.dumps(card))
            self.cards[self.endpoint.id] = card
            self._find_reachable()
            self._announce(is_urgent)

    def _read_card(self, key: str) -> None:
        since, addresses, peers = json.loads(self._replica.read(key) or "")
        endpoint = key.removeprefix(_CARD)
        self.cards[endpoint] = Card(since, [Address(*address) for address in addresses], peers)
        self.endpoint.known_addresses[endpoint] = self.cards[endpoint].addresses

    def _find_reachable(self) -> None:
        """Find who can be reached, and whether this endpoint is their leader; the caller has the lock."""
        reached = {self.endpoint.id, *self._direct}
        unvisited = [*self._direct]
        while unvisited:
            card = self.cards.get(unvisited.pop())
            further = {*card.peers} - reached if card else set()
            reached |= further
            unvisited += further
        self.reachable = frozenset(reached)
        by_age = [(card.since, endpoint) for endpoint, card in self.cards.items() if endpoint in reached]
        _, oldest = min(by_age, default=(0, None))
        self._is_leader = self._since is not None and oldest == self.endpoint.id

    async def _redial_peers(self) -> None:
        """Dial former peers, less and less often. An endpoint without any session also dials the youngest endpoints."""
        while True:
            await asyncio.sleep(TICK_S)
            now_s = monotonic()
            if not self._direct:
                others = sorted(self.cards.keys() - {self.endpoint.id}, key=self.cards.__getitem__)
                for endpoint in others[-_DIALED_WHEN_ALONE:]:
                    self._redials.setdefault(endpoint, _Redial(now_s, now_s))
            for endpoint, redial in [*self._redials.items()]:
                # A visitor, such as `decentral status`, has had a session without joining the job.
                is_visitor = endpoint not in self.cards and now_s > redial.lost_s + LONGEST_REDIAL_S
                if endpoint in self._direct or is_visitor:
                    del self._redials[endpoint]
                elif now_s >= redial.due_s and endpoint in self.cards:
                    self._redials[endpoint] = redial.postpone(now_s)
                    self.endpoint.tasks.start(self._redial(endpoint))

    def _redial_soon(self, endpoint: str) -> None:
        if endpoint in self._redials:
            self._redials[endpoint] = _Redial(monotonic(), monotonic() + TICK_S)

    async def _redial(self, endpoint: str) -> None:
        with suppress(OSError):  # it is dialed again later
            await self.endpoint.reach(endpoint, self.cards[endpoint].addresses)

    def close(self) -> None:
        """Pass on what the peers lack, and close the endpoint."""
        if self.endpoint.is_open_here:
            run_in_loop(self._flush())
            self.endpoint.close()

    async def _flush(self) -> None:
        for session, peer in self._peers.items():
            self._send_news(session, peer.versions or {}, {session.peer})
