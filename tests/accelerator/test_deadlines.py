"""Deadlines and `finish_steps` hold while the host waits for the GPU, as in `loss.item()`, and not in a link.

On NCCL a step returns before its transfers are done. If only waits within links had a deadline and published the
rounds, a loop that reads its loss would wait for ever for a frozen neighbor, or for one that has joined. A thread
stands for the stream, and gloo for NCCL. Only the order of waiting is imitated: numbers mean nothing.
"""

import os
import subprocess
import sys
import warnings
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from queue import Queue
from threading import Barrier, Event
from time import monotonic
from typing import Any

import pytest
import torch

import decentral
from decentral.errors import LostNeighborError
from decentral.integrations.loop.session import Session
from decentral.runtime.launch import driver_building
from decentral.runtime.launch import world as world_module
from decentral.runtime.launch.world import World
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.gpu import transfer_watch
from decentral.runtime.transport.gpu.streams import BlockingStream
from decentral.runtime.transport.gpu.transfer_watch import Transfer, TransferWatch
from decentral.runtime.transport.groups import gather
from decentral.runtime.transport.media import process_group_links
from decentral.runtime.transport.media.process_group_links import Backend
from tests.algorithms.contract.ranks import on_ranks

PATIENCE_S = 60.0
EFFECTS = {"dsgd": "node 1 in round 1 (Post", "allreduce": "all nodes in round 1 (AllReduce"}
EFFECTS |= {"ef21": "all nodes in round 1 (Gather"}
"""A method for each kind of transfer, and how it is named."""


class Reached(Event):
    query = Event.is_set


class QueuedStream(BlockingStream):
    """A stream that returns at once, after `is_queued` is set."""

    def __init__(self) -> None:
        self._queue, self.is_queued = ThreadPoolExecutor(1), False
        self._last: Future[Any] = self._queue.submit(int)

    def wait_for_work(self, work: Any, timeout_s: float) -> None:
        self._last = self._queue.submit(work.wait, timedelta(seconds=PATIENCE_S))
        if not self.is_queued:
            self._last.result()

    def record_event(self) -> Reached:
        event = Reached()
        self._last = self._queue.submit(event.set)
        return event

    def wait_as_item(self) -> None:
        self._last.result(PATIENCE_S)


class Unhurried:
    """A gloo group whose collectives have no timeout of their own, as those of NCCL do not end by one."""

    def __init__(self, group: Any) -> None:
        self._group = group

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._group, name)
        if name not in ("allreduce", "allgather"):
            return member

        def begin(*arguments: Any) -> Any:
            arguments[-1].timeout = timedelta(seconds=PATIENCE_S)
            return member(*arguments)

        return begin


class Loop:
    """A loop that reads its loss after each step."""

    def __init__(self, world: World, algorithm: str, timeout_s: float) -> None:
        assert world.backend is not None
        self.stream, make = QueuedStream(), world.backend.make_group
        backend = world.backend._replace(stream=self.stream, make_group=lambda *given: Unhurried(make(*given)))
        transport = world.transport.model_copy(update={"timeout_s": timeout_s})
        self.session = Session(replace(world, backend=backend, transport=transport))
        module = torch.nn.Linear(4, 1)
        inner = torch.optim.SGD(module.parameters(), lr=0.1)
        self.model, self.optimizer = self.session.wrap(module, inner, algorithm=algorithm)
        self.step()
        self.stream.is_queued = True

    def step(self) -> None:
        self.model(torch.randn(8, 4)).square().mean().backward()
        self.optimizer.step()
        self.stream.wait_as_item()


def ignore_headers(patch: pytest.MonkeyPatch) -> None:
    """The stand-in copies them before they have arrived."""
    for module in (gather, process_group_links):
        patch.setattr(module, "check_header", lambda *_: None)


@pytest.mark.parametrize("algorithm", EFFECTS)
@pytest.mark.long
def test_a_rank_that_has_joined_answers_one_that_waits_for_its_gpu(
    algorithm: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ignore_headers(monkeypatch)
    monkeypatch.setattr(driver_building, "end_rank", lambda *_: None)

    def work(world: World) -> int:
        loop = Loop(world, algorithm, timeout_s=20.0)
        if world.rank == 0:
            loop.step()
        loop.session.join([loop.model])
        loop.stream.wait_as_item()
        rounds = loop.session.find_wrapped(loop.model).replica.round
        loop.session.close()
        return rounds

    assert on_ranks(2, work, wire="colored") == [2, 2]


@pytest.mark.parametrize("algorithm", EFFECTS)
@pytest.mark.long_except("dsgd")
def test_a_frozen_neighbor_is_named_with_the_round(algorithm: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ignore_headers(monkeypatch)
    monkeypatch.setattr(transfer_watch, "GRACE_S", 0.0)
    monkeypatch.setattr(transfer_watch, "LOOK_S", 0.01)
    errors, has_ended, together = [], Event(), Barrier(2)
    skipped_s = [0.0]
    monkeypatch.setattr(transfer_watch, "monotonic", lambda: monotonic() + skipped_s[0])

    def end_rank(_world: World, _epoch: int, error: LostNeighborError, _explain: Any) -> None:
        errors.append(str(error))
        has_ended.set()

    monkeypatch.setattr(driver_building, "end_rank", end_rank)

    def work(world: World) -> None:
        loop = Loop(world, algorithm, timeout_s=PATIENCE_S)
        together.wait(PATIENCE_S)
        began = monotonic()
        while world.rank == 1 and not has_ended.wait(0.01) and monotonic() < began + PATIENCE_S / 2:
            skipped_s[0] += PATIENCE_S
        loop.step()
        loop.session.close()

    on_ranks(2, work, wire="colored")
    (error,) = errors
    assert error.startswith("node 0 waited ")
    assert EFFECTS[algorithm] in error


def test_each_transfer_has_the_whole_timeout_and_a_waiting_host_keeps_it_itself(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = [0.0]
    monkeypatch.setattr(transfer_watch, "monotonic", lambda: now[0])
    monkeypatch.setattr(TransferWatch, "_watch", lambda _: None)
    watch, events = TransferWatch(RunInfo(1, 0, 0, 4, timeout_s=30.0)), [Reached(), Reached()]
    transfers = [Transfer(event) for event in events]
    for neighbor, transfer in zip((3, 1), transfers, strict=True):
        watch.add(transfer, f"node {neighbor}", 7, "Post", 8, "NCCL")

    def look_at(seconds: float) -> str:
        now[0] = seconds
        return str(watch._look())

    assert look_at(29) == "None"
    assert look_at(32) == "node 0 waited 32.0 s for node 3 in round 7 (Post, 8 bytes, NCCL)"
    events[0].set()
    assert [look_at(33), look_at(62)] == ["None", "None"]
    now[0] = 64
    with pytest.raises(LostNeighborError, match=r"waited 31\.0 s for node 1"):
        watch.wait(transfers[1])
    assert transfers[1].is_abandoned
    assert look_at(70) == "None"
    assert look_at(75) == "node 0 waited 42.0 s for node 1 in round 7 (Post, 8 bytes, NCCL)"


def test_the_gradients_of_ddp_are_watched_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """Torch averages them, and the GPU waits for that at the end of the backward pass."""
    stream, errors = QueuedStream(), Queue[LostNeighborError]()
    monkeypatch.setattr(stream, "record_event", Reached)  # which is never reached
    monkeypatch.setattr(transfer_watch, "GRACE_S", 0.0)
    monkeypatch.setattr(world_module, "choose_backend", lambda *_: Backend("NCCL", lambda *_: None, stream))
    monkeypatch.setattr(driver_building, "end_rank", lambda *given: errors.put(given[2]))
    monkeypatch.delenv("RANK", raising=False)
    decentral.init(timeout_s=0.1)
    try:
        module = torch.nn.Linear(4, 1)
        model, _ = decentral.wrap(module, torch.optim.SGD(module.parameters(), lr=0.1), algorithm="ddp")
        model(torch.ones(4)).sum().backward()
        assert "for all nodes in round 0 (DDP, 20 bytes" in str(errors.get(timeout=PATIENCE_S))
    finally:
        decentral.shutdown()


def freeze_a_neighbor() -> None:
    def work(world: World) -> None:
        loop = Loop(world, "dsgd", timeout_s=3.0)
        if world.rank == 1:
            Event().wait(PATIENCE_S)
        loop.step()

    warnings.simplefilter("ignore")
    ignore_headers(pytest.MonkeyPatch())
    on_ranks(2, work, wire="colored")


@pytest.mark.long
@pytest.mark.processes
def test_the_process_ends_with_one_line(tmp_path: Path) -> None:
    command = [sys.executable, "-c", f"import {__name__} as test; test.freeze_a_neighbor()"]
    environment = os.environ | {"TORCHELASTIC_ERROR_FILE": str(tmp_path / "error.json")}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=200)
    assert done.returncode == LostNeighborError.exit_code
    (line,) = done.stderr.splitlines()
    assert line.startswith("decentral: node 0 waited ")
    assert EFFECTS["dsgd"] in line
    assert EFFECTS["dsgd"] in (tmp_path / "error.json").read_text()
