"""Closures of nodes that are threads, which share torch's global generator."""

from concurrent.futures import ThreadPoolExecutor
from threading import Lock
from time import sleep

import pytest
import torch

from decentral.integrations.loop.optimizers.closures import RepeatableClosure


def test_one_thread_at_a_time_reads_or_sets_the_generator(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two at once can deadlock in torch, beyond any timeout; so a stand-in takes the place of its functions."""
    in_use = Lock()

    def use_generator(*_: object) -> None:
        assert in_use.acquire(blocking=False)
        sleep(0.002)
        in_use.release()

    monkeypatch.setattr(torch, "get_rng_state", use_generator)
    monkeypatch.setattr(torch, "set_rng_state", use_generator)
    with ThreadPoolExecutor(2) as pool:
        losses = pool.map(lambda loss: RepeatableClosure(lambda: loss, torch.device("cpu")).repeat(), range(8))
    assert list(losses) == list(range(8))
