"""A signed store does what torch's does, and nothing is read or written without its secret."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta
from random import Random
from typing import Any

import pytest
from torch.distributed import DistError, HashStore, PrefixStore

from decentral.runtime.launch.rendezvous.stores import StoreAddress, host_store
from decentral.runtime.transport.store.signed_store import SignedStore
from decentral.runtime.transport.store.timed_store import TimedStore
from decentral.runtime.transport.tcp.addresses import LOOPBACK
from tests.support.combinations import for_each

pytestmark = pytest.mark.timeout(60)


@pytest.fixture
def server() -> Any:
    return host_store(StoreAddress(LOOPBACK, LOOPBACK), 30)


def test_it_answers_as_torchs_store_does(server: Any) -> None:
    signed, random = SignedStore(server, b"secret"), Random(0)
    stores: list[Any] = [PrefixStore("signed", signed), PrefixStore("plain", server)]
    for _ in range(300):
        key, one, other = random.choice("ab"), *random.choices(["", "1", "2"], k=2)
        calls = [("set", key, one), ("append", key, one), ("compare_set", key, one, other), ("check", [key, "c"])]
        calls += [("add", "c", random.choice([-1, 2])), ("delete_key", key)]
        name, *arguments = random.choice(calls + [("get", key)] * stores[1].check([key]))
        found, expected = (getattr(store, name)(*arguments) for store in stores)
        assert found == expected, (name, arguments)


def test_each_addition_counts_once_and_a_wait_blocks_nobody(server: Any) -> None:
    stores = [SignedStore(server.clone(), b"secret") for _ in range(3)]
    with ThreadPoolExecutor(4) as pool:
        waiting = pool.submit(stores[0].get, "end")
        assert sorted(pool.map(lambda store: store.add("count", 1), stores * 30)) == [*range(1, 91)]
        stores[0].set("end", "here")
    assert waiting.result() == b"here"


def test_a_batched_read_takes_only_signed_values_and_waits_only_for_keys_that_are_not_optional(server: Any) -> None:
    writer = SignedStore(server.clone(), b"secret")
    signed = SignedStore(server, b"secret")
    timed = TimedStore(lambda: signed, 30)
    writer.set("set?", "1")
    server.set(writer._hide("unsigned?"), "2")
    for store in (signed, timed):
        assert store.multi_get(["set?", "unsigned?", "missing?"]) == [b"1", b"", b""]
        assert not store.check(["missing?"])
    with ThreadPoolExecutor(2) as pool:
        readings = [pool.submit(store.multi_get, ["set?", "late"]) for store in (signed, timed)]
        assert not wait(readings, 0.1).done
        writer.set("late", "3")
    assert [reading.result() for reading in readings] == [[b"1", b"3"]] * 2


FORGERIES: dict[str, Callable[[Any, str, dict[str, bytes]], object]] = {
    "text": lambda store, key, _: store.set(key, "1"),
    "nothing": lambda store, key, _: store.set(key, ""),
    "erased": lambda store, key, _: store.delete_key(key),
    "one more byte": lambda store, key, _: store.append(key, "0"),
    "of another key": lambda store, key, seen: store.set(key, seen["other"]),
    "of an earlier job": lambda store, key, seen: store.set(key, seen["earlier job"]),
    "older": lambda store, key, seen: store.set(key, seen["key"]),
}


@pytest.mark.skipif(not hasattr(HashStore, "list_keys"), reason="the stranger needs a torch that lists keys")
@for_each(forgery=FORGERIES)
def test_what_a_stranger_writes_is_not_read(forgery: str) -> None:
    server, earlier = HashStore(), HashStore()
    SignedStore(earlier, b"secret").select("earlier job").set("key", "old")
    own, newcomer = (SignedStore(server, b"secret").select("job") for _ in range(2))
    own.set("other", "0")
    own.set("key", "1")
    seen = {key: server.get(own._hide(key)) for key in ("other", "key")}
    seen["earlier job"] = earlier.get(*earlier.list_keys())
    assert own.add("key", 1) == 2
    FORGERIES[forgery](server, own._hide("key"), seen)
    if forgery != "older":  # which was right once
        assert not newcomer.check(["key"])
        with pytest.raises(DistError, match=r"[Ww]ait timeout"):
            newcomer.wait(["key"], timedelta(seconds=0.01))
    assert own.compare_set("key", "2", "3") == newcomer.get("key") == b"3"


@pytest.mark.skipif(not hasattr(HashStore, "list_keys"), reason="the stranger needs a torch that lists keys")
def test_a_stranger_reads_neither_keys_nor_values(server: Any) -> None:
    """The store holds the settings of an experiment and the addresses of its ranks."""
    SignedStore(server, b"secret").set("patients", "diagnosis")
    seen = b" ".join(key.encode() + server.get(key) for key in server.list_keys())
    assert (len(seen) > 0, b"patients" in seen, b"diagnosis" in seen) == (True, False, False)
