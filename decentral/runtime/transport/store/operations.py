"""What callers do with a store beyond torch's interface, alike for all kinds of stores."""

from secrets import token_hex

from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.runtime.transport.store.replicated_store import ReplicatedStore
from decentral.runtime.transport.store.signed_store import SignedStore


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
    return bool(store.compare_set(key, "", token).decode() == token)
