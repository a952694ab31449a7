"""The interface of compressors, which encode a vector x as a message of known size that decodes to the vector C(x).

Each is built for one space of vectors. Unless numbers overflow or become subnormal, its error is bounded:

    contractive with delta   E |C(x) - x|^2 <= (1 - delta) |x|^2
    unbiased with omega      E C(x) = x,  E |C(x) - x|^2 <= omega |x|^2

Three encodings cover the forms of error feedback:

    encode             send C(x)                                        plain compression
    encode_difference  send q = C(x - h),  h <- h + step q              CHOCO's xhat, EF21's g, LEAD's H (step alpha)
    encode_residual    send q = C(v),      v <- v - q                   EF14's and DeepSqueeze's e

Receivers `add` messages to sums, s <- s + sum_j w_ij q_j. Senders and receivers decode a message to the same bits,
including the sign of zero, so a node's h and its neighbors' copies of h stay equal.

All of this follows from the three methods of `Codec`. `in_place.py` shows how to save their temporary vectors.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from math import prod
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from decentral.compression.codec import Codec
from decentral.compression.deferred_checks import check_count
from decentral.compression.random_key import RandomKey
from decentral.config.options import Internal
from decentral.errors import DivergedError, LostNeighborError
from decentral.interface.peer import Layout
from decentral.primitives.placement import cut
from decentral.primitives.ranges import count_nonfinite
from decentral.primitives.weighted_sum import DTYPES, add_weighted_

Flaws = Mapping[str, Tensor]
"""What a message must not have, such as "values that are not finite", with a count `(1,)` that is 0 if it has not."""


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


class Sink(NamedTuple):
    """Where decoded values go: `target += weight * C(x)`, or without a weight `target <- C(x)`."""

    target: Tensor
    weight: float | None = None

    def put_(self, values: Tensor, part: slice | None = None) -> None:
        """Take the values of the whole vector, or of a part."""
        target = self.target if part is None else cut(self.target, part)
        if self.weight is None:
            target.copy_(values)
        else:
            add_weighted_(target, (self.weight,), (values,))


class Source(NamedTuple):
    """The vector to encode, u = x - reference, and what else the sender has."""

    x: Tensor
    reference: Tensor | None = None
    sink: Sink | None = None  # gets C(u), with a weight; its target may be x or the reference
    memory: Tensor | None = None  # see `init_memory`

    def load(self) -> Tensor:
        """Return u. It may be x itself, so it must not be changed."""
        return self.x if self.reference is None else self.x - self.reference

    def load_part(self, part: slice, scratch: Tensor) -> Tensor:
        """Return a part of u, which must not be changed: of x itself, or else in `scratch`, which is as long."""
        if self.reference is None:
            return cut(self.x, part)
        return torch.sub(cut(self.x, part), cut(self.reference, part), out=scratch)


@dataclass(frozen=True)
class Compressor(Codec):
    """A codec for the flat vectors of one space, on any device. `init_memory` returns state that the sender keeps."""

    dtypes: ClassVar[tuple[torch.dtype, ...]] = DTYPES

    space: Internal[Space]

    @cached_property
    def message_bytes(self) -> int:
        """Size of every message."""
        return self.count_bytes(self.space.size)

    @cached_property
    def message_shape(self) -> tuple[int, ...]:
        """Shape of every message, whose dtype is uint8."""
        return (self.message_bytes,)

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
        return cut(message, slice(0, self.summed_bytes)).view(self.space.dtype)

    def allocate_message(self, device: torch.device | str = "cpu") -> Tensor:
        """Allocate a message for one of the encodings to fill."""
        return torch.zeros(self.message_shape, dtype=torch.uint8, device=device)

    def init_memory(self, key: RandomKey, device: torch.device | str = "cpu") -> Tensor | None:  # noqa: ARG002
        """Return the initial state that the sender carries between encodings; None for all but low rank."""
        return None

    def encode(self, x: Tensor, out: Tensor, key: RandomKey, memory: Tensor | None = None) -> Tensor:
        """Write C(x) of `x: (d,)` into `out`, made by `allocate_message`, and return `out`.

        Raises:
            DivergedError: x has numbers that are not finite, or too large for the message. On a GPU, a later call
                raises it.
        """
        return self._write(Source(self._flatten(x), memory=memory), out, key)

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
        flat = self._flatten(reference)
        return self._write(Source(self._flatten(x), flat, Sink(flat, step), memory), out, key)

    def encode_residual(self, x: Tensor, out: Tensor, key: RandomKey, memory: Tensor | None = None) -> Tensor:
        """Write q = C(x) of `x: (d,)` into `out`, keep the rest in x, `x <- x - q`, and return `out`.

        Raises:
            DivergedError: as in `encode`; x is then undefined.
        """
        flat = self._flatten(x)
        return self._write(Source(flat, None, Sink(flat, -1.0), memory), out, key)

    def decode(self, message: Tensor, out: Tensor, key: RandomKey) -> Tensor:
        """Decode a message of the key's round into `out: (d,)`, and return `out`.

        Raises:
            MalformedMessageError: as in `read`. On a CPU, `out` is then unchanged.
        """
        if not out.is_meta:
            sink = Sink(self._flatten(out))
            self._decode(self.read(message.to(out.device), key), sink, key)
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
            MalformedMessageError: as in `read`. On a CPU, none was added then.
        """
        if not x.is_meta:
            total = self._flatten(x, torch.float64)
            senders = sorted(weights)
            parsed = [self.read(messages[j].to(x.device), key, j) for j in senders]
            self._add(total, [weights[j] for j in senders], parsed, key)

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

    def read(self, message: Tensor, key: RandomKey, sender: int | None = None) -> Any:
        """Split a message into its parts, and check that a sender writes them in the key's round.

        Raises:
            MalformedMessageError: no sender writes such a message in that round. On a GPU, a later call raises it.
        """
        if mismatch := self._describe_mismatch(message):
            raise _refuse(key, sender, mismatch)
        parts = self._parse(align(message), key)
        for flaw, count in self._find_flaws(parts, key).items():
            check_count(count, partial(_refuse, key, sender, flaw))
        return parts

    def _encode(self, source: Source, out: Tensor, key: RandomKey) -> Sequence[Tensor]:
        """Write the message into `out`, which is aligned, and give C(u) to the source's sink.

        Returns:
            Counts `(1,)` of elements that cannot be sent. The first that is not 0 is reported.
        """
        values = source.load()
        nonfinite = count_nonfinite(values)
        message = self.pack(values, key)
        if mismatch := self._describe_mismatch(message):
            raise ValueError(f"{type(self).__name__}.pack returned {mismatch}, as `count_bytes` says")
        decoded = self._parse(out.copy_(message), key)
        if source.sink is not None:
            source.sink.put_(decoded)
        return nonfinite, count_nonfinite(decoded)

    def _parse(self, message: Tensor, key: RandomKey) -> Any:
        """Return the parts of an aligned message of the right length, whatever its bytes are."""
        values = self.unpack(message, self.space.size, key)
        if values.dtype != self.space.dtype or values.shape != (self.space.size,):
            raise ValueError(
                f"{type(self).__name__}.unpack returned {tuple(values.shape)} of {values.dtype}; required: "
                f"({self.space.size},) of `space.dtype`, {self.space.dtype}"
            )
        return values

    def _find_flaws(self, parts: Any, key: RandomKey) -> Flaws:  # noqa: ARG002
        """Count what no sender writes. On a GPU the parts are decoded anyway, which must write nowhere else."""
        return {"values that are not finite": count_nonfinite(parts)}

    def _decode(self, parts: Any, sink: Sink, key: RandomKey) -> None:  # noqa: ARG002
        """Give the vector of a message's parts to the sink."""
        sink.put_(parts)

    def _add(self, total: Tensor, weights: Sequence[float], parsed: Sequence[Any], key: RandomKey) -> None:
        for weight, parts in zip(weights, parsed, strict=True):
            self._decode(parts, Sink(total, weight), key)

    def _write(self, source: Source, out: Tensor, key: RandomKey) -> Tensor:
        if source.x.is_meta:  # a dry run has no numbers
            return out
        if mismatch := self._describe_mismatch(out):
            raise ValueError(f"found {mismatch}")
        message = align(out.to(source.x.device))
        unsendable = self._encode(source, message, key)
        if message is not out:
            out.copy_(message)
        for count in unsendable:
            check_count(count, partial(self._build_divergence, key))
        return out

    def _build_divergence(self, key: RandomKey, unsendable: int) -> DivergedError:
        return DivergedError(
            f"node {key.node} diverged in round {key.round}: {unsendable} of the {self.space.size} elements that it "
            "was to send are not finite or too large to be sent; lower optimizer.lr or the consensus step"
        )

    def _describe_mismatch(self, message: Tensor) -> str | None:
        if message.dtype == torch.uint8 and message.shape == self.message_shape:
            return None
        return f"{tuple(message.shape)} of {message.dtype}; required: a message of {self.message_bytes} bytes"

    def _flatten(self, vector: Tensor, wider: torch.dtype | None = None) -> Tensor:
        space = self.space
        has_dtype = vector.dtype in (space.dtype, wider) and (space.dtype in self.dtypes or vector.is_meta)
        if not (has_dtype and vector.numel() == space.size and vector.is_contiguous()):
            raise ValueError(
                f"found {vector.numel()} elements of {vector.dtype}; {type(self).__name__} was made for contiguous "
                f"vectors of {space.size} elements of {space.dtype}, and works on {' or '.join(map(str, self.dtypes))}"
            )
        return vector if vector.dim() == 1 and not vector.requires_grad else vector.detach().view(-1)


def align(content: Tensor) -> Tensor:
    """Return bytes that can be viewed as numbers of any dtype: these, or else a copy."""
    if content.is_contiguous() and (content.data_ptr() | int(content.storage_offset())) % 8 == 0:
        return content
    return content.clone(memory_format=torch.contiguous_format)


def _refuse(key: RandomKey, sender: int | None, found: str, _count: int = 1) -> MalformedMessageError:
    what = "a message" if sender is None else f"what node {sender} sent"
    return MalformedMessageError(f"node {key.node} cannot read {what} in round {key.round}: found {found}")
