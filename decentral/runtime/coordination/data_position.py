"""How far each node is in an epoch, and how nodes divide the batches of a common data set without a coordinator.

The batches of an epoch are numbered. Each node begins with its own *share* of the numbers, and *claims* a few at a
time. Once its share is used up, it goes on from the middle of the largest *gap* of unclaimed numbers, and so takes the
far half of the work that a slow or absent node has left.

Each node writes only its own record. It writes a claim first, and then reads the others' records. Of two nodes that
claim the same batch, at least one sees that, and withdraws. Only a replica, at which writes arrive a little later, may
let both keep a batch.

Nodes that take the same steps would all claim the last gap at the same moment, so they keep to their shares. At a
barrier, nodes can `deal` the unused batches out as new shares. That also frees what a failed node has claimed.
"""

import json
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import accumulate, pairwise, starmap
from math import inf
from random import Random
from time import monotonic, sleep
from typing import NamedTuple

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.operations import read_values

PERIOD_S = 0.1
"""A node claims the batches of about so many seconds, and tells as often which it has used."""
_READINGS_IN_PERIOD = 30  # with a distant store the period is longer, so that steps hardly wait
_GAP_PARTS = 8  # a claim takes at most one such part of a gap, so that it does not reach a node that joins the gap
_BACKOFF_S = 2e-3

Spans = Sequence[tuple[int, int]]
"""Sets of batch numbers, each from its start up to its stop; ascending, and with gaps between them."""


class Record(NamedTuple):
    """A node's progress in the epoch that it is in."""

    epoch: int = 0
    used_count: int = 0  # batches that the node has trained on
    used: Spans = ()  # of common data: their numbers, and those of other nodes that it vouches for
    claimed: Spans = ()  # these, and those that the node is going to use

    @classmethod
    def from_text(cls, text: str) -> "Record":
        """Parse a record from JSON."""
        epoch, used_count, used, claimed = json.loads(text)
        return cls(epoch, used_count, join_spans(used), join_spans(claimed))


def join_spans(*parts: Iterable[Sequence[int]]) -> Spans:
    """Return the union of some sets of numbers."""
    joined: list[tuple[int, int]] = []
    for start, stop in sorted((start, stop) for part in parts for start, stop in part if start < stop):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(joined[-1][1], stop)
        else:
            joined.append((start, stop))
    return joined


def count_numbers(spans: Spans) -> int:
    """Return how many numbers a set has."""
    return sum(stop - start for start, stop in spans)


def _list_gaps(spans: Spans, within: range) -> list[range]:
    """Return the runs of numbers within a range that a set lacks."""
    starts = [within.start, *(max(stop, within.start) for _, stop in spans)]
    stops = [*(min(start, within.stop) for start, _ in spans), within.stop]
    return [gap for gap in map(range, starts, stops) if gap]


def deal(used: Spans, batches: int, parts: int) -> list[Spans]:
    """Divide the batches of an epoch that are not used into so many shares, whose sizes differ by at most one."""
    gaps = _list_gaps(used, range(batches))
    offsets = [0, *accumulate(map(len, gaps))]
    cuts = [part * offsets[-1] // parts for part in range(parts + 1)]

    def cut(start: int, stop: int) -> Spans:
        pieces = (gap[max(start - at, 0) : max(stop - at, 0)] for gap, at in zip(gaps, offsets, strict=False))
        return [(piece.start, piece.stop) for piece in pieces if piece]

    return [cut(start, stop) for start, stop in pairwise(cuts)]


class DataPosition:
    """One node's position in its data. If the store is gone, it goes on with what it knows of the others.

    A process that is started again finds its node's record, and so goes on after the batches that the node has used.

    Args:
        store: a part of the job's store that holds only these records.

    Attributes:
        shares_work: whether this node takes batches of the others' shares, unless it has a dealt one.
        own: this node's record.
        is_restored: whether an earlier process of this job has written that record.
    """

    def __init__(self, store: Store, node: int, nodes: int, *, shares_work: bool) -> None:
        self._store = store
        self._node = node
        self._nodes = nodes
        self.shares_work = shares_work
        self._dealt: Spans | None = None  # this node's share, if the shares of this epoch were dealt anew
        self._random = Random(node)
        self._records: dict[int, Record] = {}  # by node, as last read
        self._used_at_s = deque[float]()
        self._published_at_s = monotonic()
        self._reading_s = inf  # the shortest time of a `read`
        self.read()
        self.is_restored = node in self._records
        earlier = self._records.get(node, Record())
        self.own = earlier._replace(claimed=earlier.used)
        self._next: int | None = None  # the number after the last claim; None before the epoch's first
        if self.is_restored:
            self._next = -1  # others may be at work in its share
            self.publish()

    def read(self) -> None:
        """Read the other nodes' records anew."""
        began_s = monotonic()
        with suppress(StoreError):
            texts = read_values(self._store, [str(node) for node in range(self._nodes)])
            self._records = {node: Record.from_text(text) for node, text in enumerate(texts) if text}
        self._reading_s = min(self._reading_s, monotonic() - began_s)

    def publish(self) -> None:
        """Write this node's record."""
        self._published_at_s = monotonic()
        with suppress(StoreError):
            self._store.set(str(self._node), json.dumps(self.own, separators=(",", ":")))

    def move_to(self, epoch: int, used_count: int = 0, used: Spans = ()) -> None:
        """Begin an epoch, or go on within one from a checkpoint."""
        self.own = Record(epoch, used_count, used, used)
        self._next = None
        self._dealt = None
        self.publish()

    def take_share(self, share: Spans) -> None:
        """Give up this node's claims, and keep to a share of `deal` from now on."""
        self._dealt = share
        self.own = self.own._replace(claimed=self.own.used)

    @property
    def _takes_others(self) -> bool:
        return self.shares_work and self._dealt is None

    def vouch_for(self, used: Spans) -> None:
        """Note in this node's record that these batches are used, whichever node has used them."""
        self.own = self.own._replace(used=join_spans(self.own.used, used), claimed=join_spans(self.own.claimed, used))

    def use(self, number: int | None = None) -> None:
        """Note that the node trains on a batch; `number` is None for a batch of the node's own data."""
        used = self.own.used if number is None else join_spans(self.own.used, [(number, number + 1)])
        self.own = self.own._replace(used_count=self.own.used_count + 1, used=used)
        now_s = monotonic()
        self._used_at_s.append(now_s)
        period_s = max(PERIOD_S, _READINGS_IN_PERIOD * self._reading_s)
        while self._used_at_s[0] < now_s - period_s:
            self._used_at_s.popleft()
        if now_s >= self._published_at_s + period_s:
            self.publish()

    def _list_others(self) -> list[Record]:
        """Return the last records that were read of the other nodes in this epoch."""
        records = self._records.items()
        return [record for node, record in records if node != self._node and record.epoch == self.own.epoch]

    def join_used(self) -> Spans:
        """Return the batches of common data that any node has used in this epoch, as of the last `read`."""
        return join_spans(self.own.used, *(record.used for record in self._list_others()))

    def sum_used(self) -> int:
        """Return how many batches all nodes have used in this epoch, as of the last `read`."""
        return self.own.used_count + sum(record.used_count for record in self._list_others())

    def _is_behind(self) -> bool:
        return any(record.epoch > self.own.epoch for record in self._records.values())

    def _join_others_claims(self) -> Spans:
        return join_spans(*(record.claimed for record in self._list_others()))

    def count_unclaimed(self, batches: int) -> int:
        """Return how many of an epoch's batches this node could claim; others may have claimed some meanwhile."""
        if self._takes_others and not self._find_gaps(batches):
            self.read()  # a node may have withdrawn a claim
        return sum(map(len, self._find_gaps(batches)))

    def _find_share(self, node: int, batches: int) -> range:
        return range(node * batches // self._nodes, (node + 1) * batches // self._nodes)

    def _find_gaps(self, batches: int) -> list[range]:
        """Return the gaps that this node may claim; none reaches from one share into the next."""
        if not self._takes_others:
            share = [self._find_share(self._node, batches)] if self._dealt is None else starmap(range, self._dealt)
            # Only the others know the last batches of this node's earlier process.
            taken = join_spans(self.own.claimed, self.join_used()) if self.is_restored else self.own.claimed
            return [gap for span in share for gap in _list_gaps(taken, span)]
        if self._is_behind():
            return []
        claimed = join_spans(self.own.claimed, self._join_others_claims())
        starts = [self._find_share(node, batches).start for node in range(self._nodes)]
        gaps: list[range] = []
        for gap in _list_gaps(claimed, range(batches)):
            edges = sorted({gap.start, *(start for start in starts if start in gap), gap.stop})
            gaps += map(range, edges, edges[1:])
        return gaps

    def claim(self, batches: int) -> range:
        """Claim and return some of an epoch's batches; an empty range if none is left for this node."""
        if self.is_restored:
            self.read()
        while self.count_unclaimed(batches):
            wanted = self._choose(self._find_gaps(batches), batches)
            before = self.own.claimed
            self.own = self.own._replace(claimed=join_spans(before, [(wanted.start, wanted.stop)]))
            if self._takes_others:
                self.publish()
                self.read()
            if not self._is_contested(wanted):
                self._next = wanted.stop
                return wanted
            self.own = self.own._replace(claimed=before)
            self.publish()
            sleep(self._random.uniform(0, _BACKOFF_S))
            self.read()
        return range(0)

    def _is_contested(self, wanted: range) -> bool:
        return self._takes_others and (self._is_behind() or _list_gaps(self._join_others_claims(), wanted) != [wanted])

    def _choose(self, gaps: list[range], batches: int) -> range:
        """Return the next batches of the node's own share or of its present gap, or else some of the largest gap."""
        share = self._find_share(self._node, batches)
        if not self._takes_others:
            return gaps[0][:1]
        if self._next is None:
            own = [gap for gap in gaps if gap.start in share]
        else:
            edges = {self._find_share(node, batches).start for node in range(self._nodes)}
            own = [gap for gap in gaps if gap.start == self._next and gap.start not in edges]
        if own:
            gap = own[0]
        else:
            gap = max(gaps, key=len)
            gap = gap[int(len(gap) * self._random.uniform(0.4, 0.6)) :]  # several nodes may choose this gap at once
        return gap[: max(min(len(self._used_at_s), len(gap) // _GAP_PARTS), 1)]
