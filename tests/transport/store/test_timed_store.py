"""A host's copy of the first store takes its place when that falls silent."""

from functools import partial
from threading import Event
from typing import Any, cast

import pytest
from torch.distributed import HashStore, PrefixStore, Store, TCPStore

from decentral.runtime.transport.store.timed_store import CopiedStore, TimedStore, is_copy


class Unplugged:
    """A store whose calls hang while its cable is out."""

    def __init__(self) -> None:
        self.store, self.is_plugged = HashStore(), Event()
        self.is_plugged.set()

    def __getattr__(self, name: str) -> Any:
        self.is_plugged.wait()
        return getattr(self.store, name)


def test_what_was_read_or_written_outlives_the_original_in_all_processes_of_a_host() -> None:
    first, copy = Unplugged(), HashStore()
    supervisor = CopiedStore(lambda: cast(Store, first), 5.0, copy)
    rank = CopiedStore(lambda: cast(Store, first), 5.0, copy, silence_s=0.05)
    for key in ("read", "checked", "unseen"):
        first.store.set(f"job/{key}", key)
    job = PrefixStore("job", supervisor)
    job.set("written", "written")
    assert (job.get("read"), job.check(["checked"]), job.add("count", 2)) == (b"read", True, 2)
    assert not is_copy(supervisor)
    first.is_plugged.clear()
    assert is_copy(rank)
    first.is_plugged.set()
    assert [job.get(key) for key in ("read", "checked", "written")] == [b"read", b"checked", b"written"]
    assert (job.check(["unseen"]), job.add("count", 1), first.store.add("job/count", 0)) == (False, 3, 2)


def test_without_a_copy_a_call_fails() -> None:
    first = Unplugged()
    first.is_plugged.clear()
    store = TimedStore(lambda: cast(Store, first), 5.0, 0.05)
    with pytest.raises(RuntimeError, match="no answer"):
        PrefixStore("job", store).get("key")
    first.is_plugged.set()


def test_a_store_that_has_closed_its_connection_is_not_asked_again(capfd: pytest.CaptureFixture[str]) -> None:
    """Each try made torch print a trace, twice a second for as long as the job outlived its first host."""
    server = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    store = TimedStore(partial(TCPStore, "127.0.0.1", server.port), 5.0)
    store.set("key", "value")
    del server
    for _ in range(20):
        with pytest.raises(RuntimeError):
            store.add("count", 1)
    assert capfd.readouterr().err.count("sendBytes failed") <= 1
