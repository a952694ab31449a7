"""The interface of codes for streams. A code turns the numbers of a fragment into bytes, and back.

A new code extends `StreamCode` with three functions, and gets a line in `stream_code_table.CODES`. Both stream mixers
and `fusion` take their codes from that table. Any thread may call a code, so a code keeps no state.

A `Compressor` does not fit here: it is built for vectors of one length, and needs the number of the round, but
fragments differ in length and free-running streams have no rounds.
"""

from abc import ABC, abstractmethod

from torch import Tensor


class StreamCode(ABC):
    """An encoding of vectors of any length. Subclasses write `count_bytes`, `pack` and `unpack`.

    Streams send the difference between a fragment and its last mean, and what a code loses is part of the next
    difference. So the error must be smaller than the vector itself, |unpack(pack(v)) - v| < |v|, and zeros must stay
    zeros. A number that is not finite must decode to one that is not finite, so that receivers can notice it.
    """

    @abstractmethod
    def count_bytes(self, size: int) -> int:
        """Return the length in bytes of the message for `size` numbers. More numbers must not take fewer bytes."""

    @abstractmethod
    def pack(self, values: Tensor) -> Tensor:
        """Return the message for some numbers: uint8, `(count_bytes(n),)`.

        Args:
            values: `(n,)` with n >= 1, of any floating-point type and on any device. It must not be changed.
        """

    @abstractmethod
    def unpack(self, message: Tensor, size: int) -> Tensor:
        """Return the numbers of a message as float32, `(size,)`, on the message's device.

        All nodes must get the same bits from the same message. The caller may overwrite the result.

        Args:
            message: a copy of what `pack` returned for `size` numbers.
        """

    def encode(self, values: Tensor, out: Tensor, reference: Tensor | None = None) -> None:
        """Write the message of `values - reference`, both `(n,)`, to the first `count_bytes(n)` bytes of `out`."""
        if values.numel() and not out.is_meta:
            message = self.pack(values if reference is None else values - reference)
            out[: self.count_bytes(values.numel())].copy_(message)

    def add_(self, target: Tensor, packed: Tensor, factor: float = 1.0) -> None:
        """Compute `target += factor * decoded`, where `packed` begins with a message of `len(target)` numbers."""
        if target.numel() and not target.is_meta:
            decoded = self.unpack(self._take_message(packed, target), target.numel())
            target.add_(decoded.to(target.dtype).mul_(factor))

    def add_difference_(self, target: Tensor, packed: Tensor, subtracted: Tensor, factor: float = 1.0) -> None:
        """Compute `target += factor * (a - b)`, where a and b are the numbers of `packed` and of `subtracted`."""
        self.add_(target, packed, factor)
        self.add_(target, subtracted, -factor)

    def _take_message(self, packed: Tensor, target: Tensor) -> Tensor:
        """Return the message at the start of `packed`, on the device of `target`."""
        # A message may begin at any address. A copy is aligned, so that `unpack` can view it as wider numbers.
        return packed[: self.count_bytes(target.numel())].to(target.device, copy=True)
