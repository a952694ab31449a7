"""A slot for one value, shared by two threads; putting a value into it returns the previous one."""

from threading import Lock
from typing import Generic, TypeVar

T = TypeVar("T")


class Slot(Generic[T]):
    """Contains one value, or None. Its lock is held only while a pointer is swapped."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._held: T | None = None

    def is_empty(self) -> bool:
        """Return True if the slot is empty."""
        return self._held is None

    def swap(self, new: T | None) -> T | None:
        """Put a value, or None, into the slot; return the previous one."""
        with self._lock:
            old = self._held
            self._held = new
        return old
