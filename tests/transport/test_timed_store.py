"""A host's copy of the first store takes its place when that falls silent."""

from threading import Event
from typing import Any, cast

import pytest
from torch.distributed import HashStore, PrefixStore, Store

from decentral.runtime.transport.timed_store import CopiedStore, TimedStore, is_copy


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
