"""Asynchronous streams neither wait for a GPU nor race with it."""

from collections.abc import Iterator
from time import monotonic, sleep

import pytest
import torch

from decentral.algorithms.streaming.device_copies import GPUCopies, Move
from decentral.algorithms.streaming.shadow import Shadow
from decentral.integrations.loop.session import Session
from decentral.interface.processor import Processor
from tests.accelerator import streams
from tests.accelerator.queued_gpu import use_queued_gpu
from tests.accelerator.streams import SIDE, Stream, WatchedGPU, on_watched_gpu, pretend_gpu, use_stream
from tests.integrations.loop.every_method import in_sessions

LENGTH, FRAGMENTS, STEPS = 4, 10, 4


@pytest.fixture
def watched(monkeypatch: pytest.MonkeyPatch) -> Iterator[WatchedGPU]:
    monkeypatch.setattr(torch.Tensor, "record_stream", lambda *_: None)
    monkeypatch.setattr(torch.cuda, "Stream", lambda _: Stream(SIDE))
    monkeypatch.setattr(Stream, "synchronize", lambda _: None, raising=False)
    with pretend_gpu(), on_watched_gpu(0) as gpu:
        yield gpu


def pass_fragments(gpu: WatchedGPU) -> tuple[list[float], list[float]]:
    """Move more fragments in each step than the buffer has slots; return the model, and the snapshots of it."""
    with use_stream(Stream("the user's")):
        x = torch.zeros(FRAGMENTS * LENGTH)
        copies = GPUCopies(x, LENGTH)
        on_host = [torch.frombuffer(bytearray(4 * LENGTH), dtype=torch.float32) for _ in range(FRAGMENTS)]
        gpu.pinned |= {memory.untyped_storage().data_ptr() for memory in on_host}
        snapshots = []
        for _ in range(STEPS):
            parts = zip(on_host, x.split(LENGTH), strict=True)
            arrivals = copies.perform_([Move(memory.fill_(1.0), part, part) for memory, part in parts])
            x.add_(100.0)  # the loop writes to the model right after the step
            while not arrivals[-1].query():  # type: ignore[union-attr]
                pass
            snapshots.append(on_host[-1].mul_(1.0).numpy()[0])
    return x.numpy().tolist(), snapshots


def test_copies_are_ordered_on_a_stream_of_the_user_without_the_host_waiting(watched: WatchedGPU) -> None:
    model, snapshots = pass_fragments(watched)
    assert (watched.races, watched.host_reads) == ([], 0)
    assert model == [101.0 * STEPS] * (FRAGMENTS * LENGTH)
    assert snapshots == [1 + 101.0 * step for step in range(STEPS)]


@pytest.mark.parametrize("stream", [SIDE, "the user's"])
def test_a_wait_that_is_left_out_is_found(stream: str, watched: WatchedGPU, monkeypatch: pytest.MonkeyPatch) -> None:
    wait_event = Stream.wait_event
    monkeypatch.setattr(streams.Stream, "wait_event", lambda own, event: own.name == stream or wait_event(own, event))
    pass_fragments(watched)
    assert watched.races


def test_a_snapshot_that_has_not_arrived_is_not_used() -> None:
    x = torch.zeros(8)
    with use_queued_gpu(1e6):
        shadow = Shadow(x, x.clone(), [slice(0, 8)], Processor(is_concurrent=True))
        shadow.end_step_(x.add_(1), {}, [0], renews=True)
        assert shadow.is_under_way(0)
        assert not shadow.take(0, {}).any()


def test_models_meet_behind_a_queue_and_no_step_waits_for_it() -> None:
    def work(session: Session) -> int:
        model = torch.nn.Linear(64, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        algorithm = {"name": "streaming", "fragment": 8, "max_slowdown": 1}
        _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 1.0), algorithm=algorithm)
        model.weight.grad = torch.full((1, 64), 1.0 - 2 * session.world.rank)
        optimizer.step()
        model.weight.grad.zero_()
        deadline = monotonic() + 60
        while model.weight.abs().max() > 0.01:
            assert monotonic() < deadline, "the models stay apart"
            sleep(0.005)
            optimizer.step()
        return gpu.host_waits

    with use_queued_gpu(0.02) as gpu:
        assert min(in_sessions(work, 2, wire="shared-memory")) == 0
    assert gpu.events > 0
