"""A node that ends does not wait for a neighbor that has died after it was called."""

from threading import Event, Thread
from types import SimpleNamespace
from typing import Any

import pytest
from torch.distributed import HashStore

from decentral.runtime.transport.links import FramePool
from decentral.runtime.transport.media.gloo import create_gloo_device
from decentral.runtime.transport.media.shared_memory import SharedFramePool
from decentral.runtime.transport.survival.relinking import Relinker

PATIENCE_S = 600.0


@pytest.mark.parametrize(
    ("transport", "error", "message"), [("gloo", RuntimeError, "wait timeout"), ("shm", TimeoutError, "timed out")]
)
def test_a_call_that_nobody_answers_ends_when_the_node_stops_listening(
    transport: str, error: type[Exception], message: str
) -> None:
    store, device = HashStore(), create_gloo_device(None, one_machine=True)
    connectors: list[Any] = [SimpleNamespace(node=j, timeout_s=PATIENCE_S, device=device, pinned=False) for j in (0, 1)]
    pools = [SharedFramePool("unused") if transport == "shm" else FramePool()]
    caller, silent = (Relinker(each, store, lambda _: store, pools, PATIENCE_S) for each in connectors)
    is_called, has_failed = Event(), Event()
    caller.listen(lambda *_: None)
    silent.listen(lambda *_: is_called.set())

    def call() -> None:
        with pytest.raises(error, match=message):
            caller.call("link", 1, seems_dead=False)
        has_failed.set()

    Thread(target=call, daemon=True).start()
    assert is_called.wait(20)
    assert not has_failed.is_set()
    for relinker in (silent, caller):
        relinker.stop_listening()
    assert has_failed.wait(20)
