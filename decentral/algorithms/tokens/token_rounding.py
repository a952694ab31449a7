"""Tokens whose model travels in 16 bits. With x0 the model from which all start, and C the rounding, after a visit:

    q = C(x - x0 + e_i);    e_i <- x - x0 + e_i - q;    x <- x0 + q        q is sent

What is rounded away stays at node i, which adds it at a later visit, so small steps are not lost. Buffers of the
token's optimizer travel whole: 16 bits cannot hold their slow decay.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from decentral.algorithms.sixteen_bits import DTYPES


@dataclass(slots=True)
class TokenRounding:
    """What a node needs to round tokens."""

    start: Tensor  # (d,) x0
    error: Tensor  # (d,) e_i
    compression: str

    @classmethod
    def of(cls, x: Tensor, compression: str) -> "TokenRounding":
        """Return the state of a run that starts from `x: (d,)`."""
        return cls(x.clone(), torch.zeros_like(x), compression)

    def round_(self, x: Tensor) -> None:
        """Move a token's model `(d,)` to the nearest one that can be sent."""
        change = self.error.add_(x - self.start).to(DTYPES[self.compression])
        self.error.sub_(change)
        torch.add(self.start, change, out=x)

    def encode(self, x: Tensor) -> Tensor:
        """Return q of a model `(d,)`."""
        return (x - self.start).to(DTYPES[self.compression])

    def decode(self, change: Tensor) -> Tensor:
        """Return the model `(d,)` of q."""
        return self.start + change
