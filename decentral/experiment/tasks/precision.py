"""Mixed precision: the number format in which models compute. Parameters, gradients and messages keep their dtype."""

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

import torch
from torch import Tensor

_AUTOCAST = {"bf16": torch.bfloat16, "fp16": torch.float16}


@dataclass(frozen=True)
class Precision:
    """Applies an experiment's `precision` to forward and backward passes, for all methods and baselines alike."""

    name: str = "fp32"

    @property
    def loss_scale(self) -> float:
        """Factor by which the loss is multiplied for the backward pass, so that gradients do not underflow in fp16."""
        return 1024.0 if self.name == "fp16" else 1.0

    def autocast(self, device: torch.device) -> AbstractContextManager[object]:
        """Return the context in which to compute a forward pass and its loss."""
        dtype = _AUTOCAST.get(self.name)
        return nullcontext() if dtype is None else torch.autocast(device.type, dtype=dtype)

    def run_backward(self, loss: Tensor) -> None:
        """Run the backward pass. The gradients are `loss_scale` times too large until `unscale_` is called on them."""
        scaled = loss if self.loss_scale == 1 else loss * self.loss_scale
        scaled.backward()  # type: ignore[no-untyped-call]

    def unscale_(self, gradients: list[Tensor]) -> None:
        """Divide gradients by `loss_scale`, in place."""
        if self.loss_scale != 1:
            torch._foreach_mul_(gradients, 1 / self.loss_scale)

    def configure_matrix_products(self) -> None:
        """Allow TF32 in this process's products of float32 matrices, if the precision is `tf32`."""
        if self.name == "tf32":
            torch.set_float32_matmul_precision("high")


FULL_PRECISION = Precision()
