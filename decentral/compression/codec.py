"""The interface of all codecs: compressors, and the codes of streams and of trees.

A codec is written once, in plain torch, and so runs on any device. It gets its speed from `primitives/`.
"""

from abc import ABC, abstractmethod

from torch import Tensor

from decentral.compression.random_key import RandomKey
from decentral.primitives.quantizer import Quantizer

NO_KEY = RandomKey(seed=0, round=0, node=0)
"""The key of streams and trees, whose codecs draw no random numbers."""


class Codec(ABC):
    """An encoding of vectors as bytes. Any thread may call it, so it keeps no state."""

    short_quantizer: Quantizer | None = None
    """Set by the codecs that are the block quantizer with short scales, for which primitives have faster versions."""

    @abstractmethod
    def count_bytes(self, size: int) -> int:
        """Return the length in bytes of the message for `size` elements."""

    @abstractmethod
    def pack(self, values: Tensor, key: RandomKey = NO_KEY) -> Tensor:
        """Return the message for a vector: uint8, `(count_bytes(n),)`, on the vector's device.

        Args:
            values: `(n,)` with n >= 1, of a floating-point type. It must not be changed.
            key: seeds the random numbers, if the codec draws any.
        """

    @abstractmethod
    def unpack(self, message: Tensor, size: int, key: RandomKey = NO_KEY) -> Tensor:
        """Return the vector of a message, `(size,)`, on the message's device. All nodes must get the same bits.

        Args:
            message: what `pack` has returned for `size` elements, at an aligned address.
        """
