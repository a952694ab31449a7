"""What callers do with a store beyond torch's interface, alike for all kinds of stores."""

from secrets import token_hex

from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.runtime.transport.store.replicated_store import ReplicatedStore
from decentral.runtime.transport.store.signed_store import SignedStore


def select_part(store: Store, name: str) -> Store:
    """Return a part of a store, which needs no other reference to that, and on which these functions work."""
    return store.select(name) if isinstance(store, SignedStore | ReplicatedStore) else PrefixStore(name, store)


def add_prefix(store: Store, name: str) -> Store:
    """Return a part of a store, which must not outlive it. All parts of a signed store share what it has read."""
    return store.select(name) if isinstance(store, ReplicatedStore) else PrefixStore(name, store)


def raise_number(store: Store, key: str, value: int) -> None:
    """Store a number, unless the store has a larger one."""
    if isinstance(store, ReplicatedStore):
        store.raise_number(key, value)
        return
    found = store.compare_set(key, "", str(value)).decode()
    while int(found) < value:
        found = store.compare_set(key, found, str(value)).decode()


def read_number(store: Store, key: str) -> int:
    """Return a number that `raise_number` stored, or 0."""
    if isinstance(store, ReplicatedStore):
        return store.add(key, 0)
    return int(store.get(key)) if store.check([key]) else 0


def is_first_to_ask(store: Store, key: str) -> bool:
    """Return True to one of all callers with a key."""
    own = token_hex(8)
    return bool(store.compare_set(key, "", own).decode() == own)
