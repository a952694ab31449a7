"""The job's store under `survive`: a replica with the interface of torch's stores.

It differs from torch's in two ways. What another host writes arrives a little later, in that host's order; so a count
that `add` returns may lack the others' latest, and the last of several to add need not see them all. And `compare_set`
can only write a key for the first time.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Protocol

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.replica import Merge
from decentral.runtime.transport.store.timed_store import are_optional

_ENCODING = "latin-1"  # one character for each byte


class Keys(Protocol):
    """Reads and writes the keys of a replica: a `Mesh`, or a rank's connection to the mesh of its supervisor."""

    def read(self, keys: Sequence[str], timeout_s: float = 0.0) -> list[str | None]: ...

    def write(self, key: str, merge: Merge, value: str) -> str: ...


class ReplicatedStore(Store):
    """A store of those keys of a replica that begin with `prefix`.

    It must outlive its PrefixStores, and may be used by any thread.

    Args:
        wait_s: how long `get` and `wait` wait for a key, before they raise StoreError.
    """

    def __init__(self, keys: Keys, wait_s: float, prefix: str = "") -> None:
        super().__init__()
        self._keys = keys
        self._wait_s = wait_s
        self._prefix = prefix
        self._parts: dict[str, ReplicatedStore] = {}

    def select(self, name: str) -> "ReplicatedStore":
        """Return the part of this store with a further prefix, which lives as long as this one."""
        return self._parts.setdefault(name, ReplicatedStore(self._keys, self._wait_s, f"{self._prefix}{name}/"))

    def _write(self, key: str, merge: Merge, value: str | bytes) -> bytes:
        content = value.encode() if isinstance(value, str) else value
        return self._keys.write(self._prefix + key, merge, content.decode(_ENCODING)).encode(_ENCODING)

    def read(self, keys: Sequence[str], timeout_s: float = 0.0) -> list[bytes | None]:
        """Return the values of keys, None for missing ones, after waiting up to `timeout_s` for all of them."""
        values = self._keys.read([self._prefix + key for key in keys], timeout_s)
        return [None if value is None else value.encode(_ENCODING) for value in values]

    def _wait_for(self, keys: Sequence[str], timeout_s: float) -> list[bytes]:
        values = [value for value in self.read(keys, timeout_s) if value is not None]
        if len(values) < len(keys):
            raise StoreError(f"wait timeout: {', '.join(keys)}")
        return values

    def set(self, key: str, value: str | bytes) -> None:
        self._write(key, Merge.LATEST, value)

    def get(self, key: str) -> bytes:
        return self._wait_for([key], self._wait_s)[0]

    def multi_get(self, keys: list[str]) -> list[bytes]:
        """Return the values of keys; those that end in `OPTIONAL` are not waited for, and empty if they are missing."""
        if are_optional(keys):
            return [value or b"" for value in self.read(keys)]
        return self._wait_for(keys, self._wait_s)

    def add(self, key: str, value: int) -> int:
        if value:
            return int(self._write(key, Merge.SUM, str(value)))
        (total,) = self.read([key])  # adding 0 only reads, and does not create the key
        return int(total or 0)

    def raise_number(self, key: str, value: int) -> None:
        """Store a number, unless the key has a larger one."""
        self._write(key, Merge.LARGEST, str(value))

    def compare_set(self, key: str, expected_value: str | bytes, desired_value: str | bytes) -> bytes:
        """Propose the first value of a key, and return the one that the leader has chosen."""
        if expected_value:
            raise NotImplementedError("under `survive`, compare_set can only write a key for the first time")
        return self._write(key, Merge.PROPOSED, desired_value)

    def append(self, key: str, value: str | bytes) -> None:
        self._write(key, Merge.APPENDED, value)

    def check(self, keys: list[str]) -> bool:
        return None not in self.read(keys)

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        self._wait_for(keys, self._wait_s if timeout is None else timeout.total_seconds())

    def clone(self) -> Store:
        return self  # a wait holds up no other thread, so nobody needs a client of its own
