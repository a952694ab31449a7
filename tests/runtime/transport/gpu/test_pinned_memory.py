"""Frames in host memory for payloads on a GPU. There may be none here: a stand-in for its runtime says what is asked
of it, and tensors of the meta device stand for those of a GPU where only the place matters.
"""

import mmap
import weakref
from contextlib import nullcontext
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from decentral.runtime.transport.gpu.pinned_memory import PinnedMemory


@dataclass
class Runtime:
    refuses: bool = False
    calls: list[tuple[str, int]] = field(default_factory=list)

    def cudaHostRegister(self, address: int, size: int, flags: int) -> int:  # noqa: N802
        self.calls.append(("lock", address))
        return int(self.refuses)

    def cudaHostUnregister(self, address: int) -> int:  # noqa: N802
        self.calls.append(("unlock", address))
        return 0


@pytest.fixture
def runtime(monkeypatch: pytest.MonkeyPatch) -> Runtime:
    runtime = Runtime()
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(torch.cuda, "device", nullcontext)
    return runtime


def on_a_gpu() -> Any:
    return (SimpleNamespace(device=torch.device("cuda:0")),)


def test_a_frame_is_locked_once_and_unlocked_at_the_end(runtime: Runtime) -> None:
    staging, frames = PinnedMemory(), [torch.zeros(8, dtype=torch.uint8) for _ in range(2)]
    for frame in (frames[0], frames[1], frames[0]):
        staging.pin(frame, on_a_gpu())
    addresses = [frame.data_ptr() for frame in frames]
    assert runtime.calls == [("lock", address) for address in addresses]
    staging.close()
    staging.close()
    assert runtime.calls[2:] == [("unlock", address) for address in addresses]


def test_a_frame_is_unlocked_just_before_it_is_unmapped(runtime: Runtime) -> None:
    """If a lost neighbor's frames stayed locked, new frames at their addresses would be read from the old pages."""
    staging = PinnedMemory()
    for _ in range(2):
        mapping = mmap.mmap(-1, 4096)
        frame = torch.frombuffer(mapping, dtype=torch.uint8)
        address = frame.data_ptr()
        weakref.finalize(mapping, runtime.calls.append, ("unmap", address))
        staging.pin(frame[8:], on_a_gpu())
        staging.pin(frame[:16], on_a_gpu())
        assert runtime.calls == [("lock", address)]
        del mapping, frame
        assert runtime.calls == [("lock", address), ("unlock", address), ("unmap", address)]
        runtime.calls.clear()
    staging.close()
    assert runtime.calls == []


def test_what_cannot_be_locked_is_used_as_it_is(runtime: Runtime, monkeypatch: pytest.MonkeyPatch) -> None:
    """And the runtime's error is taken note of: torch would raise it from its next, unrelated kernel."""
    cleared: list[torch.device] = []
    monkeypatch.setattr("decentral.runtime.transport.gpu.pinned_memory.clear_error", cleared.append)
    runtime.refuses = True
    staging = PinnedMemory()
    staging.pin(torch.zeros(8, dtype=torch.uint8), on_a_gpu())
    staging.close()
    assert [call for call, _ in runtime.calls] == ["lock"]
    assert cleared == [torch.device("cuda:0")]


@pytest.mark.parametrize("frame", [torch.zeros(8, dtype=torch.uint8), torch.zeros(8, device="meta")], ids=str)
def test_payloads_in_main_memory_and_frames_elsewhere_lock_nothing(frame: torch.Tensor, runtime: Runtime) -> None:
    PinnedMemory().pin(frame, (torch.zeros(1),) if frame.device.type == "cpu" else on_a_gpu())
    assert runtime.calls == []


def test_a_payload_lands_where_the_node_computes() -> None:
    received = (torch.arange(3.0), torch.zeros(2, dtype=torch.uint8))
    there = PinnedMemory.move_to_devices(received, (torch.zeros(3, device="meta"), torch.zeros(2, device="meta")))
    assert [(tensor.device.type, tensor.dtype) for tensor in there] == [("meta", torch.float32), ("meta", torch.uint8)]
    here = PinnedMemory.move_to_devices(received, received)
    assert [one.data_ptr() for one in here] == [one.data_ptr() for one in received], "views, not copies"
