"""Mixed precision: the number format in which models compute. Parameters, gradients and messages keep their dtype."""

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

import torch
from torch import Tensor

_AUTOCAST = {"bf16": torch.bfloat16, "fp16": torch.float16}


@dataclass(frozen=True)
class Precision:
    """An experiment's `precision`, the same for decentralized methods and baselines."""

    name: str = "fp32"

    @property
    def loss_scale(self) -> float:
        """Factor of the loss before the backward pass, which keeps small gradients from becoming 0 in float16."""
        return 1024.0 if self.name == "fp16" else 1.0

    def autocast(self, device: torch.device) -> AbstractContextManager[object]:
        """Return the context for a forward pass and its loss."""
        dtype = _AUTOCAST.get(self.name)
        return nullcontext() if dtype is None else torch.autocast(device.type, dtype=dtype)

    def run_backward(self, loss: Tensor) -> None:
        """Compute gradients, which are `loss_scale` times too large until they are unscaled."""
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
