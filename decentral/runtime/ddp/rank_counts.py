"""Lets the ranks of DDP find out whether all have done the same before an average, without a further collective."""

from decentral.runtime.launch.groups.process_groups import GroupBuilder
from decentral.runtime.transport.store.operations import add_prefix


class RankCounts:
    """Counts, for each of some subjects, the ranks of a process group. The group's own store keeps the counts.

    A rank counts itself before an average of gradients. That waits for all ranks, so the count is complete afterwards.
    """

    def __init__(self, groups: GroupBuilder) -> None:
        self._store = add_prefix(groups.store, "gradients used")
        self._size = groups.size

    def count_in(self, subject: str) -> None:
        """Count this rank for a subject."""
        self._store.add(subject, 1)

    def has_all(self, subject: str) -> bool:
        """Whether all ranks are counted for a subject."""
        return bool(self._store.add(subject, 0) == self._size)
