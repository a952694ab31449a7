"""The number of samples in a forward pass of evaluations, diagnostics and other work on many samples.

It is the batch size, which is known to fit in memory. Only a model so small that calling it takes longer than its
arithmetic gets more.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from decentral.data.outputs import list_tensors
from decentral.interface.local_problem import copy_for_evaluation
from decentral.interface.sample_weights import MAX_PASS_SIZE

MAX_BATCHES = 16
"""Minibatches that a pass of a small model joins."""
MAX_BYTES = 1 << 25
"""Bytes of all tensors that such a pass computes."""


class _ByteCounter(TorchFunctionMode):
    """Adds up the sizes of the results of torch's functions."""

    total = 0

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        self.total += sum(tensor.numel() * tensor.element_size() for tensor in list_tensors(result))
        return result


def choose_pass_size(module: nn.Module, sample: Tensor, batch_size: int) -> int:
    """Return the number of samples in a pass of a model, by the memory that it takes for `sample: (1, ...)`."""
    largest = min(MAX_BATCHES * batch_size, MAX_PASS_SIZE)
    # The counter does not see into compiled code.
    is_compiled = any(
        isinstance(part, torch.jit.ScriptModule) or hasattr(part, "_orig_mod") for part in module.modules()
    )
    if largest <= batch_size or is_compiled:
        return batch_size
    module = copy_for_evaluation(module)
    counter = _ByteCounter()
    pair = torch.cat([sample, sample])
    try:
        with torch.no_grad(), counter:
            module(pair)
        size = min(largest, 2 * MAX_BYTES // max(counter.total, 1))
        if size > batch_size:
            with torch.no_grad():
                module(torch.cat([sample] * size))
    except Exception:  # of any kind: the model may have a limit of its own, such as a cache  # noqa: BLE001
        return batch_size
    return max(size, batch_size)
