"""The thread that performs the transfers of a link."""

from contextlib import closing

import pytest

from decentral.runtime.transport.media import transfer_queue
from decentral.runtime.transport.media.transfer_queue import TransferQueue
from tests.runtime.transport.tcp.endpoints import PATIENCE_S


def test_a_transfer_wakes_the_idle_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer_queue, "_IDLE_S", None)  # or the thread would find the transfer by itself, but late
    performed: list[int] = []
    with closing(TransferQueue("writer", performed.extend)) as queue:
        for number in range(100):
            wait = queue.submit(memoryview(bytes([number])))
            wait(PATIENCE_S)
    assert performed == [*range(100)]
