"""Which parts of its model a method has written, so that the other ranks of the node need only those."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from torch import Tensor


class WrittenParts:
    """The parts of a vector that were written between two of its versions, with no other write in between."""

    def __init__(self) -> None:
        self._first_version = -1
        self._last_version = -1
        self._parts: set[tuple[int, int]] = set()

    @contextmanager
    def record(self, x: Tensor, parts: Iterable[slice]) -> Iterator[None]:
        """Record that the context writes only these parts of `x: (d,)`."""
        if x._version != self._last_version:
            self._first_version = x._version
            self._parts.clear()
        self._parts.update((part.start, part.stop) for part in parts)
        yield
        self._last_version = x._version

    def pop(self, x: Tensor, since_version: int) -> set[tuple[int, int]]:
        """Return start and stop of each part of `x: (d,)` that may have changed since a version, and begin anew."""
        is_known = (self._first_version, self._last_version) == (since_version, x._version)
        parts = self._parts
        self._parts = set()
        self._last_version = -1
        return parts if is_known else {(0, len(x))}
