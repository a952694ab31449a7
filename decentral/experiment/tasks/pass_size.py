"""Choose how many samples go into one forward pass outside training, as in evaluations and diagnostics.

The pass size is normally the batch size, which is known to fit in memory. A model gets a larger pass size only if it is
so small that the overhead of calling it outweighs its arithmetic.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from decentral.data.outputs import list_tensors
from decentral.experiment.tasks.probes import RefusedProbeError, probing
from decentral.interface.local_problem import copy_for_evaluation
from decentral.interface.sample_weights import MAX_PASS_SIZE

MAX_BATCHES = 16
"""Largest number of minibatches that are joined into one pass of a small model."""
SMALL_BATCH = 16
"""Smaller minibatches count as this size: in smaller passes, the calls would take longer than the arithmetic."""
MAX_BYTES = 1 << 25
"""Limit on the total bytes of the tensors that are computed in a pass larger than one minibatch."""


class _ByteCounter(TorchFunctionMode):
    """Adds up in `total` the bytes of all tensors that torch's functions return within the context."""

    total = 0

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        self.total += sum(tensor.numel() * tensor.element_size() for tensor in list_tensors(result))
        return result


def choose_pass_size(module: nn.Module, sample: Tensor, batch_size: int) -> int:
    """Return the number of samples for a forward pass of a model outside training, at least `batch_size`.

    A copy of the model is run on `sample: (1, ...)`, doubled, to measure the memory that a sample takes. A size above
    `batch_size` is then tried once, and returned only if the model accepts it.
    """
    largest = min(MAX_BATCHES * max(batch_size, SMALL_BATCH), MAX_PASS_SIZE)
    # The counter does not see into compiled code.
    is_compiled = any(
        isinstance(part, torch.jit.ScriptModule) or hasattr(part, "_orig_mod") for part in module.modules()
    )
    if largest <= batch_size or is_compiled:
        return batch_size
    module = copy_for_evaluation(module)
    pair_bytes = measure_activation_bytes(module, torch.cat([sample, sample]))
    if not pair_bytes:
        return batch_size
    size = min(largest, 2 * MAX_BYTES // pair_bytes)
    if size > batch_size and _takes_batch(module, torch.cat([sample] * size)):
        return size
    return batch_size


def measure_activation_bytes(module: nn.Module, inputs: Tensor) -> int:
    """Return the bytes of all tensors that a model computes from these inputs; 0 if it does not take them."""
    counter = _ByteCounter()
    with counter:
        takes_batch = _takes_batch(module, inputs)
    return max(counter.total, 1) if takes_batch else 0


def _takes_batch(module: nn.Module, inputs: Tensor) -> bool:
    """Whether a model runs on these inputs. It may limit its batches in any way, such as by a cache of fixed size."""
    try:
        with torch.no_grad(), probing():
            module(inputs)
    except RefusedProbeError:
        return False
    return True
