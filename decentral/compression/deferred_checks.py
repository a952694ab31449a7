"""Checks of counts on any device. The host looks at those of a GPU when they have arrived, and does not wait for them.

Reading a count at once would make the host wait for the GPU in each step. So an error is raised a step or two later, or
before the next evaluation; the message names the round in which it occurred.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor


class _Pending(NamedTuple):
    number: Tensor  # in host memory, once it has arrived
    arrived: Any  # CUDA event
    build_error: Callable[[int], Exception]


_pending: deque[_Pending] = deque()


def check_count(count: Tensor, build_error: Callable[[int], Exception]) -> None:
    """Raise an error if a count is not 0: for a CUDA GPU in a later call, and otherwise at once.

    Args:
        count: one integer or boolean, on any device.
        build_error: returns the error, given the count.

    Raises:
        Exception: that of this count, or of an earlier one, which has arrived.
    """
    if not count.is_cuda:
        if value := int(count.item()):
            raise build_error(value)
        return
    check_counts(wait=False)
    host = torch.empty(count.shape, dtype=count.dtype, pin_memory=True, device="cpu")
    host.copy_(count, non_blocking=True)
    arrived = torch.cuda.Event()  # type: ignore[no-untyped-call]
    arrived.record(torch.cuda.current_stream(count.device))
    _pending.append(_Pending(host, arrived, build_error))


def check_counts(wait: bool = True) -> None:
    """Raise the error of the first count that is not 0.

    Args:
        wait: whether to wait for counts that have not arrived.
    """
    while True:
        try:  # it is taken before it is looked at, since another thread may check too
            oldest = _pending.popleft()
        except IndexError:
            return
        number, arrived, build_error = oldest
        if not arrived.query():
            if not wait:
                _pending.appendleft(oldest)
                return
            arrived.synchronize()
        if value := int(number):
            _pending.clear()
            raise build_error(value)
