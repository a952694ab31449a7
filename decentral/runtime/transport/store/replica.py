"""One endpoint's copy of a job's keys, which any endpoint may write without asking another.

A key has one entry for each endpoint that has written it, and only that writer changes it. So entries never conflict,
and a key's value is a function of them, such as their sum. Versions are Lamport's clock: an entry's version is higher
than all versions that its writer had seen. Replicas pass each writer's entries on in order, so one number for each
writer says what a replica has.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from enum import IntEnum
from itertools import takewhile
from typing import NamedTuple


class Merge(IntEnum):
    """How the entries of a key make its value."""

    LATEST = 0
    SUM = 1
    LARGEST = 2
    APPENDED = 3
    PROPOSED = 4  # no part of the value; asks the leader, the endpoint that `Mesh` chooses, to decide
    DECIDED = 5  # the earliest holds; there are several only if the job had fallen into parts


class Entry(NamedTuple):
    """What one endpoint has written to a key."""

    version: int
    writer: str
    key: str
    merge: int  # a Merge
    value: str


class Replica:
    """The entries that one endpoint knows. It neither waits nor sends.

    Attributes:
        clock: the highest version that this replica has seen.
        versions: by writer, the latest version that this replica has.
        undecided: keys with a proposal and without a decision.
    """

    def __init__(self, writer: str) -> None:
        self._writer = writer
        self._by_key: defaultdict[str, dict[str, Entry]] = defaultdict(dict)
        self._by_writer: defaultdict[str, dict[str, Entry]] = defaultdict(dict)  # each in the order of versions
        self.clock = 0
        self.versions: dict[str, int] = {}
        self.undecided: set[str] = set()

    def read(self, key: str) -> str | None:
        """Return the value of a key; None if it has none."""
        entries = sorted(entry for entry in self._by_key.get(key, {}).values() if entry.merge != Merge.PROPOSED)
        if not entries:
            return None
        match entries[-1].merge:
            case Merge.SUM:
                return str(sum(int(entry.value) for entry in entries))
            case Merge.LARGEST:
                return str(max(int(entry.value) for entry in entries))
            case Merge.APPENDED:
                return "".join(entry.value for entry in entries)
            case Merge.DECIDED:
                return entries[0].value
        return entries[-1].value

    def write(self, key: str, merge: Merge, value: str) -> bool:
        """Write this endpoint's entry of a key, if that can change its value. Return what `add` returns, or False."""
        previous = self._by_key[key].get(self._writer)
        if merge in (Merge.PROPOSED, Merge.DECIDED) and self.read(key) is not None:
            return False
        if merge is Merge.LARGEST:
            largest = self.read(key)
            if largest is not None and int(largest) >= int(value):
                return False
        if previous is not None and merge is Merge.SUM:
            value = str(int(previous.value) + int(value))
        if previous is not None and merge is Merge.APPENDED:
            value = previous.value + value
        return self.add(Entry(self.clock + 1, self._writer, key, merge, value))

    def add(self, entry: Entry) -> bool:
        """Take an entry unless a later one of its writer is known; return whether it should be passed on at once.

        All entries are urgent, except for a counter or a plain value that the same writer has written before.
        """
        if entry.version <= self.versions.get(entry.writer, 0):
            return False
        self.clock = max(self.clock, entry.version)
        self.versions[entry.writer] = entry.version
        replaced = self._by_writer[entry.writer].pop(entry.key, None)
        self._by_writer[entry.writer][entry.key] = entry
        self._by_key[entry.key][entry.writer] = entry
        if entry.merge == Merge.PROPOSED and self.read(entry.key) is None:
            self.undecided.add(entry.key)
        else:
            self.undecided.discard(entry.key)
        return replaced is None or entry.merge not in (Merge.SUM, Merge.LATEST)

    def decide_all(self) -> bool:
        """Decide each undecided key for its earliest proposal; return whether there was one."""
        keys = sorted(self.undecided)
        for key in keys:
            self.write(key, Merge.DECIDED, min(self._by_key[key].values()).value)
        return bool(keys)

    def list_news(self, versions: Mapping[str, int], skipped: Collection[str] = ()) -> list[Entry]:
        """Return the entries that a replica with `versions` lacks, oldest first, without those of `skipped` writers."""
        writers = [writer for writer, version in self.versions.items() if version > versions.get(writer, 0)]
        news = (self._iterate_after(writer, versions.get(writer, 0)) for writer in writers if writer not in skipped)
        return sorted(entry for entries in news for entry in entries)

    def _iterate_after(self, writer: str, version: int) -> Iterator[Entry]:
        return takewhile(lambda entry: entry.version > version, reversed(self._by_writer[writer].values()))
