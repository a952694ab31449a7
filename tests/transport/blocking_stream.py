"""A stand-in for the stream of a GPU, with which gloo takes the path of NCCL."""

from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from typing import Any

import torch
from torch import Tensor

from decentral.runtime.transport.streams import StreamEvent


class _CompletedEvent:
    def query(self) -> bool:
        return True


class BlockingStream:
    """For backends whose wait() blocks, such as gloo: no stream is needed."""

    device_type = "cpu"

    def activate(self) -> AbstractContextManager[None]:
        return nullcontext()

    def wait_for_work(self, work: Any, timeout_s: float) -> None:
        work.wait(timedelta(seconds=max(timeout_s, 1e-3)))

    def record_event(self) -> StreamEvent:
        return _CompletedEvent()

    def make_compute_wait(self, event: StreamEvent) -> None:
        """Do nothing, since all work is done."""

    def allocate(self, size: int) -> Tensor:
        return torch.zeros(size, dtype=torch.uint8)

    def allocate_host(self, size: int) -> Tensor:
        return torch.zeros(size, dtype=torch.uint8)
