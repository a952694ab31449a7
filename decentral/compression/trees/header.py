"""The first bytes of a bucket's norms, by which the nodes agree without a message of their own.

    bytes    content
    4        the number of earlier averages, from which the signs are drawn
    4        a claim: the checksum of the gradient that the node has accumulated, see `bucket_average.py`
    2 each   a claim for each parameter: the signature of its mask, see `masks.py`
    as many  the complements of the claims

Like the norms, each byte becomes its maximum over all nodes. So all draw the same signs, whatever state each has
loaded. The maximum of a complement tells the minimum, so all nodes see whether all have made the same claim. A node
that makes no claim sends 255 in both places.
"""

import torch
from torch import Tensor

from decentral.primitives.pieces import COUNT_BYTES, view_count

CHECKSUM_BYTES = 4
SIGNATURE_BYTES = 2
NO_CLAIM = 255


def count_header_bytes(parameters: int) -> int:
    """Return the length of the header of a bucket with so many parameters."""
    return COUNT_BYTES + 2 * (CHECKSUM_BYTES + SIGNATURE_BYTES * parameters)


class Header:
    """Writes and reads the header within a bucket's norms. No method waits for a GPU."""

    def __init__(self, norms: Tensor, parameters: int) -> None:
        self.count = view_count(norms)
        self._claims = norms[COUNT_BYTES : count_header_bytes(parameters)].view(2, -1)

    def begin(self, count: Tensor) -> None:
        """Write the node's count, and no claim."""
        self.count.copy_(count)
        self._claims.fill_(NO_CLAIM)

    def claim_checksum(self, values: Tensor) -> None:
        """Claim the checksum of a vector."""
        words = values.float().view(torch.int32)
        mixed = (words >> 16).bitwise_xor_(words).mul_(words | 1)  # in a plain sum, changes of signs could cancel
        self._claim(slice(CHECKSUM_BYTES), mixed.sum(dtype=torch.int32).view(1))

    def claim_signature(self, index: int, signature: int) -> None:
        """Claim a number below 2^15 for the parameter at an index of the bucket."""
        self._claim(_locate_signature(index), self._claims.new_full((1,), signature, dtype=torch.int16))

    def has_common_checksum(self) -> Tensor:
        """Return whether all nodes have claimed the same checksum, as `()` bool."""
        return self._is_common(slice(CHECKSUM_BYTES))

    def has_common_signature(self, index: int) -> Tensor:
        """Return whether all nodes have claimed the same signature for a parameter, as `()` bool."""
        return self._is_common(_locate_signature(index))

    def _claim(self, place: slice, number: Tensor) -> None:
        content = number.view(torch.uint8)
        self._claims[0, place] = content
        self._claims[1, place] = ~content

    def _is_common(self, place: slice) -> Tensor:
        return (self._claims[0, place] == ~self._claims[1, place]).all()


def _locate_signature(index: int) -> slice:
    start = CHECKSUM_BYTES + SIGNATURE_BYTES * index
    return slice(start, start + SIGNATURE_BYTES)
