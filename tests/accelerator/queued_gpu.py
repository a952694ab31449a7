"""A stand-in for the timing of a GPU under asynchronous streams: events are reached only after its queue of work.

Tensors are in main memory, and operations take effect at once. `streams.py` checks their order instead.
"""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from time import monotonic

import pytest
import torch

from decentral.algorithms.streaming import shadow
from decentral.algorithms.streaming.allocation import VectorPool


@dataclass
class QueuedGPU:
    """Attributes:
    queue_s: of the work that the computation's stream always has ahead of the host.
    events: how many were recorded.
    host_waits: how often the host has waited for the GPU.
    """

    queue_s: float
    events: int = 0
    host_waits: int = 0


class Stream:
    def __init__(self, gpu: QueuedGPU, _device: object = None, *, computes: bool = False) -> None:
        self.gpu = gpu
        self._computes = computes
        self._waits_until_s = 0.0

    @property
    def done_s(self) -> float:
        return max(self._waits_until_s, monotonic() + self.gpu.queue_s * self._computes)

    def wait_event(self, event: "Event") -> None:
        self._waits_until_s = max(self._waits_until_s, event.reached_s)

    def synchronize(self) -> None:
        self.gpu.host_waits += 1


class Event:
    reached_s: float

    def record(self, stream: Stream) -> None:
        self.reached_s = stream.done_s
        stream.gpu.events += 1

    def query(self) -> bool:
        return monotonic() >= self.reached_s


@contextmanager
def use_queued_gpu(queue_s: float) -> Iterator[QueuedGPU]:
    """Let the streams of all ranks in this process take their models for a GPU's."""
    gpu = QueuedGPU(queue_s)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shadow, "is_on_gpu", lambda _: True)
        patch.setattr(shadow, "VectorPool", lambda **_: VectorPool())
        patch.setattr(torch.Tensor, "record_stream", lambda *_: None)
        patch.setattr(torch.cuda, "Stream", partial(Stream, gpu))
        patch.setattr(torch.cuda, "Event", Event)
        patch.setattr(torch.cuda, "stream", nullcontext)
        patch.setattr(torch.cuda, "current_stream", partial(Stream, gpu, computes=True))
        yield gpu
