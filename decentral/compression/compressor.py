"""The interface of compressors, which encode a vector x as a message of known size that decodes to the vector C(x).

Each is built for one space of vectors. Unless numbers overflow or become subnormal, its error is bounded:

    contractive with delta   E |C(x) - x|^2 <= (1 - delta) |x|^2
    unbiased with omega      E C(x) = x,  E |C(x) - x|^2 <= omega |x|^2

Three encodings cover the forms of error feedback, each in as few passes over memory as possible:

    encode             send C(x)                                        plain compression
    encode_difference  send q = C(x - h),  h <- h + step q              CHOCO's xhat, EF21's g, LEAD's H (step alpha)
    encode_residual    send q = C(v),      v <- v - q                   EF14's and DeepSqueeze's e

Receivers `add` messages to sums, s <- s + sum_j w_ij q_j. Senders and receivers decode a message to the same bits,
including the sign of zero, so a node's h and its neighbors' copies of h stay equal.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from math import prod
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from decentral.compression.deferred_checks import check_later
from decentral.compression.gpu_dispatch import GPUKernels, flatten_for_kernels
from decentral.compression.random_key import RandomKey
from decentral.errors import DivergedError, LostNeighborError
from decentral.interface.fused import is_fusible
from decentral.interface.peer import Layout
from decentral.primitives.dispatch import runs_on_kernels

Array = np.ndarray[Any, Any]


class MalformedMessageError(LostNeighborError):
    """The received bytes are not a message of this compressor in this round; nothing was decoded."""


@dataclass(frozen=True)
class Space:
    """The vectors that a compressor is built for."""

    size: int  # d >= 1
    dtype: torch.dtype
    layout: Layout = ()  # positions of the parameter tensors; one tensor (d,) if empty

    def __post_init__(self) -> None:
        object.__setattr__(self, "layout", tuple(self.layout))  # a space is the key of a cache

    @classmethod
    def of(cls, x: Tensor, layout: Layout = ()) -> "Space":
        """Return the space of `x: (d,)`."""
        return cls(x.numel(), x.dtype, layout)

    @property
    def tensor_sizes(self) -> tuple[int, ...]:
        """Sizes of the parameter tensors that are not empty; `(d,)` if the layout is not of the whole vector."""
        sizes = tuple(prod(block.shape) for block in self.layout)
        return tuple(size for size in sizes if size) if sum(sizes) == self.size else (self.size,)

    @property
    def number_bytes(self) -> int:
        return self.dtype.itemsize

    @property
    def number_type(self) -> Any:
        """NumPy type of one number."""
        return np.float64 if self.dtype == torch.float64 else np.float32

    @property
    def unsigned_type(self) -> Any:
        """NumPy type of unsigned integers of the same width."""
        return np.uint64 if self.dtype == torch.float64 else np.uint32


class Source(NamedTuple):
    """The vector to encode, u = x - reference, and the target to update, `target += step * C(u)`."""

    x: Array
    reference: Array  # empty if absent
    target: Array  # empty if absent; may be x or the reference
    step: Any


class Sink(NamedTuple):
    """The target of decoding: `target += weight * C(x)` if `adding`, else `target <- C(x)`."""

    target: Array
    weight: Any
    adding: bool


@dataclass(frozen=True)
class Compressor(ABC):
    """A stateless compressor of the flat vectors of one space. `init_memory` returns state that the sender keeps."""

    space: Space

    @property
    @abstractmethod
    def message_bytes(self) -> int:
        """Size of every message."""

    @property
    def contraction(self) -> float | None:
        """delta, in (0, 1]; None if C is not contractive."""
        return None

    @property
    def variance(self) -> float | None:
        """omega; None if C is not unbiased."""
        return None

    @property
    def is_linear(self) -> bool:
        """True if C(x + y) = C(x) + C(y) within a round, so that messages can be averaged."""
        return False

    @property
    def summed_bytes(self) -> int:
        """Bytes at the start of a linear compressor's message that hold numbers to average."""
        return self.message_bytes

    def view_numbers(self, message: Tensor) -> Tensor:
        """View a linear message's numbers, whose mean over all nodes makes the message of the mean vector."""
        return message[: self.summed_bytes].view(self.space.dtype)

    def allocate_message(self, device: torch.device | str = "cpu") -> Tensor:
        """Allocate a message `(bytes,)` of uint8 for one of the encodings to fill."""
        return torch.zeros(self.message_bytes, dtype=torch.uint8, device=device)

    def init_memory(self, key: RandomKey) -> Tensor | None:  # noqa: ARG002
        """Return the initial state that the sender carries between encodings; None for all but low rank."""
        return None

    @property
    def has_kernels(self) -> bool:
        """True if the compressor runs on a GPU."""
        return False

    def load_kernels(self) -> GPUKernels:
        """Return the GPU kernels; imports triton."""
        raise ValueError(f"found vectors on a GPU; {type(self).__name__} has no kernels for them")

    def encode(self, x: Tensor, out: Tensor, key: RandomKey, memory: Tensor | None = None) -> Tensor:
        """Write C(x) of `x: (d,)` into `out`, made by `allocate_message`, and return `out`.

        Raises:
            DivergedError: x has numbers that are not finite, or too large for the message.
        """
        return self._dispatch_encode(x, None, None, 1.0, out, key, memory)

    def encode_difference(
        self,
        x: Tensor,
        reference: Tensor,
        out: Tensor,
        key: RandomKey,
        *,
        step: float = 1.0,
        memory: Tensor | None = None,
    ) -> Tensor:
        """Write q = C(x - reference) into `out`, add `step * q` to the reference, and return `out`.

        Args:
            x: `(d,)`.
            reference: `(d,)`, in other memory than x.
            out: the message.

        Raises:
            DivergedError: as in `encode`; the reference is then undefined.
        """
        return self._dispatch_encode(x, reference, reference, step, out, key, memory)

    def encode_residual(self, x: Tensor, out: Tensor, key: RandomKey, memory: Tensor | None = None) -> Tensor:
        """Write q = C(x) of `x: (d,)` into `out`, keep the rest in x, `x <- x - q`, and return `out`.

        Raises:
            DivergedError: as in `encode`; x is then undefined.
        """
        return self._dispatch_encode(x, None, x, -1.0, out, key, memory)

    @property
    def fits_kernels(self) -> bool:
        """True if the compressor has kernels for a GPU, and for vectors of its dtype."""
        return self.has_kernels and self.space.dtype == torch.float32

    def needs_host(self, x: Tensor) -> bool:
        """True if vectors like `x` are compressed in main memory, for want of kernels for their device."""
        return not (x.is_cpu or x.is_meta or (self.fits_kernels and runs_on_kernels(x)))

    def decode(self, message: Tensor, out: Tensor, key: RandomKey) -> Tensor:
        """Decode a message of the key's round into `out: (d,)`, and return `out`.

        Raises:
            MalformedMessageError: not such a message; `out` is unchanged.
        """
        if self.needs_host(out):
            out.copy_(self.decode(message.cpu(), torch.empty_like(out, device="cpu"), key))
        elif runs_on_kernels(out):
            flat = flatten_for_kernels(out, self.space.size, self.space.dtype)
            self.load_kernels().decode(self.read(message.to(out.device), key), flat, 1.0, False, key)
            torch.autograd.graph.increment_version(out)
        elif not out.is_meta:
            numbers = self._to_array(out)
            parts = self.read(message, key)
            self._decode(parts, Sink(numbers, self.space.number_type(1), False), key)
            torch.autograd.graph.increment_version(out)
        return out

    def add(self, x: Tensor, weights: Mapping[int, float], messages: Mapping[int, Tensor], key: RandomKey) -> None:
        """Compute `x <- x + sum_j weights[j] C(x_j)`, in ascending j, from messages of the key's round.

        Each product and each sum is rounded to the dtype of x, as for the reference in `encode_difference`.

        Args:
            x: `(d,)`, of the dtype of the vectors; or float64, for sums over all rounds.
            weights: weight of each message, by sender.
            messages: messages by sender.
            key: key of the round; errors name its node as the receiver.

        Raises:
            MalformedMessageError: one of them is not such a message; none was added.
        """
        if x.is_meta:
            return
        if self.needs_host(x):
            total = x.cpu()
            self.add(total, weights, messages, key)
            x.copy_(total)
            return
        ordered = sorted(weights.items())
        on_gpu = runs_on_kernels(x)
        if on_gpu:
            flat = flatten_for_kernels(x, self.space.size, self.space.dtype, torch.float64)
        else:
            target = self._to_array(x, torch.float64)
        parts = [self.read(messages[j].to(x.device), key, j) for j, _ in ordered]
        for (_, weight), part in zip(ordered, parts, strict=True):
            if on_gpu:
                self.load_kernels().decode(part, flat, weight, True, key)
            else:
                self._decode(part, Sink(target, target.dtype.type(weight), True), key)
        torch.autograd.graph.increment_version(x)

    def add_differences(
        self, x: Tensor, weights: Mapping[int, float], messages: Mapping[int, Tensor], key: RandomKey
    ) -> None:
        """Compute `x <- x + sum_j weights[j] (C(x_j) - C(x_i))`, with i the key's node; the arguments are `add`'s.

        Where all messages stand for the same number, x does not change by a bit.
        """
        change = torch.zeros_like(x)
        for j, weight in sorted(weights.items()):
            if j != key.node:
                self.add(change, {j: weight, key.node: -weight}, messages, key)
        x.add_(change)

    @abstractmethod
    def _encode(self, source: Source, out: Array, key: RandomKey, memory: Tensor | None) -> int:
        """Write the message, update the target, and return how many numbers cannot be sent."""

    @abstractmethod
    def _parse(self, message: Array, key: RandomKey) -> Any:
        """Split a message of the right length into its parts, and check them.

        Raises:
            MalformedMessageError: `_encode` writes no such message.
        """

    @abstractmethod
    def _decode(self, parts: Any, sink: Sink, key: RandomKey) -> None:
        """Decode the parts that `_parse` returned."""

    def _dispatch_encode(
        self,
        x: Tensor,
        reference: Tensor | None,
        target: Tensor | None,
        step: float,
        out: Tensor,
        key: RandomKey,
        memory: Tensor | None,
    ) -> Tensor:
        if x.is_meta:  # a dry run has no numbers
            return out
        if self.needs_host(x):
            return self._encode_in_main_memory(x, reference, target, step, out, key, memory)
        if runs_on_kernels(x):
            unsendable = self._encode_on_gpu(x, reference, target, step, out, key)
            check_later(unsendable, partial(self._divergence, key))
        else:
            absent: Array = np.empty(0, self.space.number_type)
            h, target_array = (absent if vector is None else self._to_array(vector) for vector in (reference, target))
            source = Source(self._to_array(x), h, target_array, self.space.number_type(step))
            message = _to_aligned_array(out, self.message_bytes)
            refused = self._encode(source, message, key, memory)
            if message.ctypes.data != out.data_ptr():
                out.copy_(torch.from_numpy(message))
            if refused:
                raise self._divergence(key, refused)
        for written in (out, target, memory):
            if written is not None:
                torch.autograd.graph.increment_version(written)  # torch does not notice writes of compiled code
        return out

    def _divergence(self, key: RandomKey, unsendable: int) -> DivergedError:
        return DivergedError(
            f"node {key.node} diverged in round {key.round}: {unsendable} of the {self.space.size} elements that it "
            "was to send are not finite or too large to be sent; lower optimizer.lr or the consensus step"
        )

    def _encode_in_main_memory(
        self,
        x: Tensor,
        reference: Tensor | None,
        target: Tensor | None,
        step: float,
        out: Tensor,
        key: RandomKey,
        memory: Tensor | None,
    ) -> Tensor:
        """Encode copies of an accelerator's vectors, and copy back what has changed."""
        copies: dict[int, Tensor] = {}  # by id: the target may be x or the reference

        def copy_of(vector: Tensor) -> Tensor:
            if id(vector) not in copies:
                copies[id(vector)] = vector.cpu()
            return copies[id(vector)]

        h, sum_, state = (None if vector is None else copy_of(vector) for vector in (reference, target, memory))
        self._dispatch_encode(copy_of(x), h, sum_, step, copy_of(out), key, state)
        for written in (out, target, memory):
            if written is not None:
                written.copy_(copy_of(written))
        return out

    def _encode_on_gpu(
        self, x: Tensor, reference: Tensor | None, target: Tensor | None, step: float, out: Tensor, key: RandomKey
    ) -> Tensor:
        size = self.space.size
        dtype = self.space.dtype
        h, flat_target = (None if v is None else flatten_for_kernels(v, size, dtype) for v in (reference, target))
        message = _check_message(out, self.message_bytes)
        return self.load_kernels().encode(flatten_for_kernels(x, size, dtype), h, flat_target, step, message, key)

    def read(self, message: Tensor, key: RandomKey, sender: int | None = None) -> Any:
        """Split a message into its parts, and check that a sender writes them in the key's round.

        Raises:
            MalformedMessageError: no sender writes such a message in that round. On a GPU, a later call raises it.
        """
        who = "a message" if sender is None else f"what node {sender} sent"

        def refuse(flaw: object, _: int = 1) -> MalformedMessageError:
            return MalformedMessageError(f"node {key.node} cannot read {who} in round {key.round}: {flaw}")

        try:
            if self.needs_host(message):
                message = message.cpu()
            if not runs_on_kernels(message):
                return self._parse(_to_aligned_array(message, self.message_bytes), key)
            parsed = self.load_kernels().parse(_check_message(message, self.message_bytes), key)
        except MalformedMessageError as error:
            raise refuse(error) from None
        check_later(parsed.is_malformed, partial(refuse, parsed.flaw))
        return parsed.parts

    def _to_array(self, vector: Tensor, wider: torch.dtype | None = None) -> Array:
        flat = vector.detach()
        allowed_dtypes = (self.space.dtype, wider)
        if not is_fusible([flat]) or flat.dtype not in allowed_dtypes or flat.numel() != self.space.size:
            raise ValueError(
                f"found {flat.numel()} elements of {flat.dtype} on {flat.device}; {type(self).__name__} was made for "
                f"contiguous vectors of {self.space.size} elements of {self.space.dtype} in CPU memory"
            )
        return flat.numpy().reshape(-1)


def _check_message(message: Tensor, expected: int) -> Tensor:
    if message.dtype != torch.uint8 or message.dim() != 1 or message.numel() != expected:
        raise MalformedMessageError(
            f"found {tuple(message.shape)} of {message.dtype}; required: a message of {expected} bytes"
        )
    return message.detach()


def _to_aligned_array(message: Tensor, expected: int) -> Array:
    checked = _check_message(message, expected)
    # Compiled passes read 8-byte words, so a message at another address is copied.
    aligned = checked if checked.is_contiguous() and checked.data_ptr() % 8 == 0 else checked.clone()
    return aligned.numpy()
