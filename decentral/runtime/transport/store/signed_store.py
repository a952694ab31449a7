"""A store that can be read and written only with the job's secret. torch's own takes and shows anything to anybody.

A key is stored as its HMAC (RFC 2104, SHA-256). A value carries a version, and is encrypted and bound to its key with
AES-GCM. Every write is a compare-and-set. A value that is forged, erased or older than one that this process has seen
is replaced by the value that it has seen; if there is none, the key counts as missing. So a stranger can make a process
wait, and show it an earlier value that it has not seen replaced, but can neither read a value nor make one up.

A write is repeated until no other write came between. So a distant process can fail to write for as long as near
processes go on writing. A key that is written again and again should have one writer.
"""

import hmac
from collections.abc import Callable
from datetime import timedelta
from secrets import token_bytes
from threading import local
from time import monotonic
from typing import NamedTuple

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.timed_store import are_optional, wait_for_keys

_MISSING = token_bytes(16)  # a compare-and-set that expects this reads a key without waiting for it
# A stored value is a random nonce, and the encrypted version and content.
_NONCE_BYTES = 12
_VERSION_BYTES = 8
_NAME_BYTES = 16


class _Entry(NamedTuple):
    """What counts as the state of a key."""

    version: int
    value: bytes | None  # None if the key is missing, or its signature is wrong
    stored: bytes  # as it lies in the store


class SignedStore(Store):
    """The part of a store that belongs to a secret. It must outlive its PrefixStores, and may be used by any thread.

    Args:
        secret: a key from `derive_key`, and never the user's text, of which the signatures would allow fast guesses.
    """

    def __init__(self, store: Store, secret: bytes) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        super().__init__()
        self._store = store
        self._secret = secret
        self._per_thread = local()
        self._cipher = AESGCM(self._sign(b"cipher"))
        self._known = dict[str, _Entry]()  # the latest valid entry that this process has seen of each key

    def select(self, name: str) -> "SignedStore":
        """Return a named part of this store. It has a secret of its own, so its values are invalid in other parts."""
        return SignedStore(self._store, self._sign(b"part " + name.encode()))

    def _sign(self, content: bytes) -> bytes:
        return hmac.digest(self._secret, content, "sha256")

    def _hide(self, key: str) -> str:
        """Return the name under which torch's store has a key. Some keys contain messages for the user."""
        return self._sign(b"key " + key.encode())[:_NAME_BYTES].hex()

    def _seal(self, key: str, version: int, value: bytes) -> bytes:
        nonce = token_bytes(_NONCE_BYTES)  # it also keeps two equal writes from both seeming to succeed
        return nonce + self._cipher.encrypt(nonce, version.to_bytes(_VERSION_BYTES) + value, key.encode())

    def _unseal(self, key: str, stored: bytes) -> _Entry:
        from cryptography.exceptions import InvalidTag

        if stored in (_MISSING, b""):
            return _Entry(0, None, b"")
        try:
            body = self._cipher.decrypt(stored[:_NONCE_BYTES], stored[_NONCE_BYTES:], key.encode())
        except (InvalidTag, ValueError):  # the latter for a value that is shorter than a nonce
            return _Entry(0, None, stored)
        return _Entry(int.from_bytes(body[:_VERSION_BYTES]), body[_VERSION_BYTES:], stored)

    def _compare_set_raw(self, key: str, expected: bytes, desired: bytes) -> bytes:
        return bytes(self._store.compare_set(self._hide(key), expected, desired))  # type: ignore[arg-type]

    def _read(self, key: str) -> _Entry:
        known = self._known.get(key)
        return self._verify(key, self._compare_set_raw(key, _MISSING, _MISSING), known)

    def _verify(self, key: str, stored: bytes, known: _Entry | None) -> _Entry:
        """Return the entry that counts, given the store's answer and what this process knew before it asked."""
        entry = self._unseal(key, stored)
        if known is not None and known.version > entry.version:
            self._compare_set_raw(key, entry.stored, known.stored)
            return known
        if entry.value is not None:
            self._known[key] = entry
        return entry

    def _update(self, key: str, change: Callable[[bytes | None], bytes | None]) -> bytes | None:
        """Replace a key's value by `change(value)`, unless that is None. Return the key's value afterwards."""
        old = self._read(key)
        while (value := change(old.value)) is not None:
            stored = self._seal(key, old.version + 1, value)
            known = self._known.get(key)
            answer = self._compare_set_raw(key, old.stored, stored)
            if answer == stored:
                self._known[key] = _Entry(old.version + 1, value, stored)
                return value
            # Another write came first, and the answer is its value, which saves a round trip. But if the key has been
            # erased, torch answers with the expected value.
            old = self._read(key) if answer == old.stored else self._verify(key, answer, known)
        return old.value

    def set(self, key: str, value: str | bytes) -> None:
        self._update(key, lambda _: _to_bytes(value))

    def get(self, key: str) -> bytes:
        while (value := self._read(key).value) is None:
            self.wait([key])
        return value

    def multi_get(self, keys: list[str]) -> list[bytes]:
        """Return the values of keys. Any number of them take three round trips, and `OPTIONAL` ones no wait."""
        if not are_optional(keys):
            self.wait(keys)
        known = [self._known.get(key) for key in keys]
        full_keys = [*map(self._hide, keys)]
        if not self._store.check(full_keys):
            for full_key in full_keys:  # creates those that torch would wait for; an append awaits no answer
                self._store.append(full_key, "")  # type: ignore[attr-defined]
        answers = self._store.multi_get(full_keys)
        return [entry.value or b"" for entry in map(self._verify, keys, answers, known)]

    def add(self, key: str, value: int) -> int:
        def add_to(old: bytes | None) -> bytes | None:
            return b"%d" % (int(old or 0) + value) if value else None  # adding 0 only reads

        return int(self._update(key, add_to) or 0)

    def compare_set(self, key: str, expected_value: str | bytes, desired_value: str | bytes) -> bytes:
        expected = _to_bytes(expected_value)
        value = self._update(key, lambda old: _to_bytes(desired_value) if (old or b"") == expected else None)
        return expected if value is None else value

    def append(self, key: str, value: str | bytes) -> None:
        self._update(key, lambda old: (old or b"") + _to_bytes(value))

    def check(self, keys: list[str]) -> bool:
        return all(key in self._known or self._read(key).value is not None for key in keys)

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        if self.check(keys):
            return
        timeout = timeout or self._store.timeout  # type: ignore[attr-defined]
        deadline = monotonic() + timeout.total_seconds()
        if not hasattr(self._per_thread, "store"):  # a wait blocks all users of the same client
            self._per_thread.store = self._store.clone()  # type: ignore[attr-defined]
        self._per_thread.store.wait([self._hide(key) for key in keys if key not in self._known], timeout)
        if not wait_for_keys(self, keys, deadline - monotonic()):
            raise StoreError(f"wait timeout: {', '.join(keys)}")

    def delete_key(self, key: str) -> bool:
        self._known.pop(key, None)
        return self._store.delete_key(self._hide(key))

    deleteKey = delete_key  # noqa: N815  the name by which a PrefixStore calls it

    def clone(self) -> Store:
        return self


def _to_bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else value
