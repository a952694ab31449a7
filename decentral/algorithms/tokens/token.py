"""A token: a walking model and everything that travels with it."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from decentral.algorithms.tokens.token_rounding import TokenRounding
from decentral.errors import DecentralError
from decentral.interface.huge_pages import create_zeros, gains_from_huge_pages
from decentral.interface.peer import Message, Payload

_LARGE_BYTES = 1 << 22
_SUMMED_WORDS = 512


@dataclass(slots=True)
class Token:
    """A walking model.

    Attributes:
        number: 0..tokens-1.
        visit: number of visits made, which is the number of the next one.
        generation: 0, or higher if it has replaced a lost one.
        came_from: the previous node, or NO_NODE.
        loss: sum over this round's visits.
        vectors: the model `(d,)`, and further vectors of the method, of the same shape.
        counts: `(n,)` float64, visits up to a factor; None if the walk does not use them.
        forked: whether it has forked in this round; None if tokens do not fork.
    """

    number: int
    visit: int
    generation: int
    came_from: int
    loss: float
    vectors: list[Tensor]
    counts: Tensor | None
    forked: bool | None = None

    @property
    def x(self) -> Tensor:
        """The model `(d,)`."""
        return self.vectors[0]

    def to_payload(self, rounding: TokenRounding | None = None) -> Payload:
        """Return the token as a payload."""
        carried = [self.x if rounding is None else rounding.encode(self.x), *self.vectors[1:]]
        carried += [] if self.counts is None else [self.counts]
        numbers = [self.number, self.visit, self.generation, self.came_from, compute_digest(carried)]
        numbers += [] if self.forked is None else [int(self.forked)]
        loss = torch.tensor(self.loss, dtype=torch.float64, device="cpu")
        return (*carried, torch.tensor(numbers, device="cpu"), loss)

    @classmethod
    def from_message(
        cls, message: Message, node: int, has_counts: bool, rounding: TokenRounding | None = None
    ) -> "Token":
        """Return the token in a message.

        Raises:
            DecentralError: it was damaged on the way.
        """
        *tensors, numbers, loss = message.payload
        number, visit, generation, came_from, digest, *forked = numbers.tolist()
        carried = [_copy(tensor) for tensor in tensors]
        if compute_digest(carried) != digest:
            raise DecentralError(
                f"token {number} was corrupted on the way from node {message.sender} to node {node} at visit {visit}: "
                f"its digest is {compute_digest(carried):08x}, required: {digest:08x}; check the memory and the "
                "network of both hosts"
            )
        if rounding is not None:
            carried[0] = rounding.decode(carried[0])
        counts = carried.pop() if has_counts else None
        return cls(
            number, visit, generation, came_from, float(loss), carried, counts, bool(*forked) if forked else None
        )

    def fork(self) -> "Token":
        """Return a copy, which gets its number later."""
        counts = None if self.counts is None else self.counts.clone()
        vectors = [vector.clone() for vector in self.vectors]
        return Token(self.number, self.visit, 0, self.came_from, 0.0, vectors, counts, self.forked)


@dataclass(slots=True)
class Route:
    """The progress of a token, as every node can compute it."""

    at: int  # the token's node
    token: Token  # without vectors


def _copy(tensor: Tensor) -> Tensor:
    if not gains_from_huge_pages(tensor.nbytes, tensor.device):
        return tensor.clone()
    return create_zeros(tensor.numel(), tensor.dtype).view(tensor.shape).copy_(tensor)


def compute_digest(tensors: Iterable[Tensor]) -> int:
    """Return the CRC of the tensors' bytes; 0 in a dry run, which has no numbers.

    Of a large tensor it takes the sums of blocks, which are read five times as fast.
    """
    checksum = 0
    for tensor in tensors:
        if tensor.is_meta:
            return 0
        numbers: Any = tensor.detach().contiguous().view(torch.uint8).cpu().numpy()
        if numbers.size >= _LARGE_BYTES:
            whole = numbers.size - numbers.size % (8 * _SUMMED_WORDS)
            sums = numbers[:whole].view(np.uint64).reshape(-1, _SUMMED_WORDS).sum(1)
            checksum, numbers = crc32(sums, checksum), numbers[whole:]
        checksum = crc32(numbers, checksum)
    return checksum
