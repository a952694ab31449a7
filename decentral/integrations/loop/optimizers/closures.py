"""The closure of `optimizer.step`, which gives a method the gradient of the same minibatch at other weights."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from decentral.integrations.loop.model.flat_model import FlatModel
from decentral.runtime.kept_buffers import copy_buffers, restore_buffers
from decentral.seeding import GLOBAL_GENERATOR_LOCK


class RepeatableClosure:
    """A closure, with the state that torch's generators had before its first call; the model is on `device`."""

    def __init__(self, closure: Callable[[], Any], device: torch.device) -> None:
        self._closure = closure
        self._device = device
        self._random_state = self._read_generators()

    def __call__(self) -> Any:
        return self._closure()

    def repeat(self) -> Any:
        """Call the closure with the dropout of its first call, and leave the generators as they are."""
        now = self._read_generators()
        self._set_generators(self._random_state)
        try:
            return self._closure()
        finally:
            self._set_generators(now)

    def _read_generators(self) -> tuple[Tensor, Tensor | None]:
        read = getattr(torch.get_device_module(self._device), "get_rng_state", None)
        with GLOBAL_GENERATOR_LOCK:
            return torch.get_rng_state(), None if read is None else read(self._device)

    def _set_generators(self, states: tuple[Tensor, Tensor | None]) -> None:
        with GLOBAL_GENERATOR_LOCK:
            torch.set_rng_state(states[0])
            if states[1] is not None:
                torch.get_device_module(self._device).set_rng_state(states[1], self._device)


def repeat_closure(closure: Callable[[], Any], model: FlatModel, out: Tensor, finish: Callable[[], None]) -> Tensor:
    """Write the closure's gradient to `out: (d,)` and return its loss `()`; gradients and buffers stay as they are.

    Args:
        finish: completes the parameters' gradients after the closure, by those of the node's other ranks.
    """
    assert isinstance(closure, RepeatableClosure)
    gradients = [parameter.grad for parameter in model.parameters]
    statistics = copy_buffers(model.module)
    for parameter in model.parameters:
        parameter.grad = None
    torch.clear_autocast_cache()  # it holds casts of the other weights
    with torch.enable_grad():
        loss = closure.repeat()
    finish()
    model.write_gradient(out)
    for parameter, gradient in zip(model.parameters, gradients, strict=True):
        parameter.grad = gradient
    restore_buffers(model.module, statistics)
    return out.new_zeros(()) if loss is None else torch.as_tensor(loss).detach()
