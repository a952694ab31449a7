"""Repeats the closure of `optimizer.step`, for methods that need the same minibatch's gradient at other weights.

A closure is the user's function that computes the loss and its gradients. A repetition draws the same random numbers as
the first call, and leaves no trace in the gradients, the buffers or the random generators. That holds only for torch's
global generators, not for those of NumPy or Python. A closure that fetches a new minibatch would do so again.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from decentral.runtime.kept_buffers import copy_buffers, restore_buffers
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.replica.local_parameters import hide_gradients
from decentral.seeding import GLOBAL_GENERATOR_LOCK


class RepeatableClosure:
    """A closure that can be called again with the same random numbers, such as those of dropout.

    Create it right before the closure's first call: it saves the states of torch's generators for the CPU and for
    `device`, on which the model is.
    """

    def __init__(self, closure: Callable[[], Any], device: torch.device) -> None:
        self._closure = closure
        self._device = device
        self._random_state = self._read_generators()

    def __call__(self) -> Any:
        return self._closure()

    def repeat(self) -> Any:
        """Call the closure with the random numbers of its first call, and restore the generators afterwards."""
        current_state = self._read_generators()
        self._set_generators(self._random_state)
        try:
            return self._closure()
        finally:
            self._set_generators(current_state)

    def _read_generators(self) -> tuple[Tensor, Tensor | None]:
        """Return the states of the CPU's generator and of the device's, which is None if the device has none."""
        read = getattr(torch.get_device_module(self._device), "get_rng_state", None)
        with GLOBAL_GENERATOR_LOCK:
            return torch.get_rng_state(), None if read is None else read(self._device)

    def _set_generators(self, states: tuple[Tensor, Tensor | None]) -> None:
        cpu_state, device_state = states
        with GLOBAL_GENERATOR_LOCK:
            torch.set_rng_state(cpu_state)
            if device_state is not None:
                torch.get_device_module(self._device).set_rng_state(device_state, self._device)


def repeat_closure(closure: Callable[[], Any], model: FlatModel, out: Tensor, finish: Callable[[], None]) -> Tensor:
    """Repeat a closure at the model's present weights, write its gradient to `out: (d,)`, and return its loss `()`.

    The `Watcher` calls this for each `RepeatedGradient`, once the parameters hold the weights that the method asks
    for. The parameters' `grad` and the module's buffers are the same afterwards as before. The loss is 0 if the closure
    returns None.

    Args:
        closure: a `RepeatableClosure`.
        finish: called after the closure, to average the gradients with those of the node's other ranks.
    """
    assert isinstance(closure, RepeatableClosure)
    buffers = copy_buffers(model.module)
    torch.clear_autocast_cache()  # it holds casts of the other weights
    with hide_gradients([*model.parameters, *model.local_tensors.parameters]):
        with torch.enable_grad():
            loss = closure.repeat()
        finish()
        model.adopt_moved()
        model.write_gradient(out)
    restore_buffers(model.module, buffers)
    return out.new_zeros(()) if loss is None else torch.as_tensor(loss, device=getattr(loss, "device", "cpu")).detach()
