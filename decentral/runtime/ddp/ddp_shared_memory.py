"""Averages DDP's gradients over shared memory or emulated links, while the backward pass goes on."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.distributed import GradBucket  # type: ignore[attr-defined]

from decentral.runtime.transport.deadlines import extend_timeout_s
from decentral.runtime.transport.groups.collectives import ProcessGroup
from decentral.runtime.transport.links import BrokenLinkError


class GradientAverager:
    """Communication hooks for DDP, and the thread that performs them bucket by bucket, in the same order on all ranks.

    Args:
        group: group of all ranks, for gradients alone.
        timeout_s: seconds to wait for the other ranks in each bucket, beyond the time of its bytes.
    """

    def __init__(self, group: ProcessGroup, ranks: int, timeout_s: float) -> None:
        self.name = group.name
        self.is_paced = group.is_paced
        self.failure: BrokenLinkError | None = None
        """Error that ended the averaging; DDP itself raises a RuntimeError without a reason."""
        self._group = group
        self._ranks = ranks
        self._timeout_s = timeout_s
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="decentral-gradients")

    def build_hook(self, dtype: torch.dtype | None = None) -> Callable[..., torch.futures.Future[Tensor]]:
        """Return a hook that sends gradients in a dtype, by default their own."""

        def average(_: Any, bucket: GradBucket) -> torch.futures.Future[Tensor]:
            gradients = bucket.buffer()
            future = torch.futures.Future[Tensor]()
            averaged = future.then(lambda done: self._return_or_raise(done.value()))
            self._thread.submit(self._average, gradients, dtype or gradients.dtype, future)
            return averaged

        return average

    def size(self) -> int:
        """Return the number of ranks; this and `allreduce` let torch's own hooks use the averager as a group."""
        return self._ranks

    def allreduce(self, tensors: list[Tensor], _options: Any) -> Any:
        """Sum `tensors[0]` over all ranks in the caller's thread, since torch's hooks wait for sums in callbacks."""
        self._group.all_reduce(tensors[0], self._allow_s(tensors[0]))
        done = torch.futures.Future[list[Tensor]]()
        done.set_result(tensors)
        return SimpleNamespace(get_future=lambda: done)

    def _average(self, gradients: Tensor, dtype: torch.dtype, future: torch.futures.Future[Tensor]) -> None:
        try:
            if self.failure is None and dtype == gradients.dtype:
                self._group.average(gradients, gradients, self._ranks, self._allow_s(gradients))
            elif self.failure is None:
                # Divided first, as in torch's own hooks: a sum could exceed the range of fp16.
                sent = gradients.to(dtype).div_(self._ranks)
                self._group.all_reduce(sent, self._allow_s(sent))
                gradients.copy_(sent)
        except Exception as error:  # noqa: BLE001  the future raises it in the thread that trains
            self.failure = BrokenLinkError.of_thread(error)
        finally:
            future.set_result(gradients)

    def _allow_s(self, bucket: Tensor) -> float:
        return extend_timeout_s(self._timeout_s, 2 * bucket.nbytes)  # an all-reduce sends each byte about twice

    def _return_or_raise(self, gradients: Tensor) -> Tensor:
        if self.failure is not None:
            raise self.failure
        return gradients

    def close(self) -> None:
        """Close the group, which ends the thread's wait for other ranks, if any."""
        self._group.close()
        self._thread.shutdown()
