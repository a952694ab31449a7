"""What callers do with a store beyond torch's interface, alike for all kinds of stores."""

import json
from collections.abc import Sequence
from secrets import token_hex
from typing import TypeVar

from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.runtime.transport.store.replicated_store import ReplicatedStore
from decentral.runtime.transport.store.signed_store import SignedStore

T = TypeVar("T")

_MISSING = token_hex(16)  # a compare-and-set that expects this reads a key without waiting for it


def is_replicated(store: Store) -> bool:
    """Whether a store is a replica, at which the writes of other hosts arrive a little later."""
    return isinstance(store, ReplicatedStore)


def read_values(store: Store, keys: Sequence[str]) -> list[str | None]:
    """Return the values of keys, and None for those that are missing. It does not wait for them."""
    if isinstance(store, ReplicatedStore):
        return [None if value is None else value.decode() for value in store.read(keys)]
    if len(keys) > 2 and store.check([*keys]):
        return [value.decode() for value in store.multi_get([*keys])]
    texts = (store.compare_set(key, _MISSING, _MISSING).decode() for key in keys)
    return [None if text == _MISSING else text for text in texts]


def propose(store: Store, key: str, value: str) -> str:
    """Write a key unless it has a value, and return the value that holds.

    A simulated replica cannot wait for its leader, and returns an empty text until that has decided.
    """
    return str(store.compare_set(key, "", value).decode())


def decide(store: Store, key: str, value: T) -> T:
    """Call `propose` with a value that is fit for JSON."""
    decided: T = json.loads(propose(store, key, json.dumps(value)))
    return decided


def name_part(index: int) -> str:
    """Return the name of the part of the job's store that belongs to the ranks with this index in their nodes."""
    return f"part/{index}"


def select_part(store: Store, name: str) -> Store:
    """Return a named part of a store. The part keeps working after the caller has dropped the store itself.

    All functions of this module work on the part.
    """
    return store.select(name) if isinstance(store, SignedStore | ReplicatedStore) else PrefixStore(name, store)


def add_prefix(store: Store, name: str) -> Store:
    """Return a named part of a store, which the caller must keep alive for as long as it uses the part.

    Unlike those of `select_part`, these parts of a signed store share the values that the store has verified.
    """
    return store.select(name) if isinstance(store, ReplicatedStore) else PrefixStore(name, store)


def raise_number(store: Store, key: str, value: int) -> None:
    """Store a number under a key, unless the key has a larger one."""
    if isinstance(store, ReplicatedStore):
        store.raise_number(key, value)
        return
    stored = store.compare_set(key, "", str(value)).decode()
    while int(stored) < value:
        stored = store.compare_set(key, stored, str(value)).decode()


def read_number(store: Store, key: str) -> int:
    """Return a number that `raise_number` stored, or 0."""
    if isinstance(store, ReplicatedStore):
        return store.add(key, 0)
    return int(store.get(key)) if store.check([key]) else 0


def is_first_to_ask(store: Store, key: str) -> bool:
    """Return True to exactly one of all callers that pass the same key."""
    token = token_hex(8)
    return propose(store, key, token) == token
