"""Calls of a store on another host fail if that falls silent or ends."""

from functools import partial
from threading import Event
from typing import Any, cast

import pytest
from torch.distributed import DistError, HashStore, PrefixStore, Store, TCPStore

from decentral.runtime.transport.store.timed_store import TimedStore


class Unplugged:
    """A store whose calls hang while its cable is out."""

    def __init__(self) -> None:
        self.store, self.is_plugged = HashStore(), Event()
        self.is_plugged.set()

    def __getattr__(self, name: str) -> Any:
        self.is_plugged.wait()
        return getattr(self.store, name)


def test_a_call_of_a_silent_store_fails() -> None:
    first = Unplugged()
    first.is_plugged.clear()
    store = TimedStore(lambda: cast(Store, first), 5.0, 0.05)
    with pytest.raises(DistError, match="no answer"):
        PrefixStore("job", store).get("key")
    first.is_plugged.set()


def test_a_store_that_has_closed_its_connection_is_not_asked_again(capfd: pytest.CaptureFixture[str]) -> None:
    """Each try makes torch print a trace, and a job may outlive its first host for long."""
    server = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    store = TimedStore(partial(TCPStore, "127.0.0.1", server.port), 5.0)
    store.set("key", "value")
    del server
    for _ in range(20):
        with pytest.raises(DistError):
            store.add("count", 1)
    assert capfd.readouterr().err.count("sendBytes failed") <= 1
