"""Sums of integers over nodes, of which only the lowest bits are sent; each node takes the higher bits from a guess.

Several integers are packed into a word of 64 bits, `bits` bits apart, like the digits of a number. An integer that is
too large for its digit carries into the next. Words add up modulo 2^64, so the sum of the nodes' words is the word of
their sums. To unpack it, a node subtracts the word of the smallest sums that it expects. If each true sum exceeds that
bound by less than 2^bits, the digits of the difference have no carries and can be read. A checksum shows if they had.

Reference for decoding by a node's own numbers: Lu and De Sa 2020 (arXiv:2002.11787).
"""

from functools import lru_cache

import torch
from torch import Tensor
from torch.nn.functional import pad

WORD_BITS = 64


def count_words(length: int, bits: int) -> int:
    """Return the number of words that `pack_rows` makes of a row of `length` integers, its checksum included."""
    digits_per_word = WORD_BITS // bits
    return (length + digits_per_word - 1) // digits_per_word + 1


def pack_rows(integers: Tensor, bits: int) -> Tensor:
    """Pack `integers: (rows, length)` into words `(rows, count_words(length, bits))`; both are int64."""
    return torch.cat([_join_digits(integers, bits), _compute_checksums(integers)[:, None]], 1)


def unpack_rows(words: Tensor, guess: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Unpack words into the integers that are nearest to `guess: (rows, length)`.

    Returns:
        The integers `(rows, length)`, and `(rows,)` whether a row fails its checksum. A row is right if each of its
        true integers is less than 2^(bits - 1) from its guess.
    """
    lower_bounds = guess - (1 << (bits - 1))
    excess = words[:, :-1] - _join_digits(lower_bounds, bits)
    digits = (excess[:, None] >> _list_shifts(bits, excess.device)).bitwise_and_((1 << bits) - 1)
    integers = lower_bounds.add_(digits.flatten(1)[:, : guess.shape[1]])
    return integers, _compute_checksums(integers) != words[:, -1]


@lru_cache(maxsize=64)  # the copy to a GPU makes the host wait
def draw_factors(length: int, device: torch.device) -> Tensor:
    """Return odd random integers `(length,)`, the same at all nodes. The caller must not change them."""
    drawn = torch.randint(2**62, (length,), generator=torch.Generator().manual_seed(0), device="cpu")
    return (2 * drawn + 1).to(device)


def _join_digits(integers: Tensor, bits: int) -> Tensor:
    """Return the words of `integers: (rows, length)`, without checksums."""
    shifts = _list_shifts(bits, integers.device)
    digits = pad(integers, (0, -integers.shape[1] % len(shifts))).view(len(integers), len(shifts), -1)
    return (digits << shifts).sum(1)


def _list_shifts(bits: int, device: torch.device) -> Tensor:
    """Return the place of each digit in a word, `(digits, 1)`."""
    return torch.arange(0, WORD_BITS - bits + 1, bits, device=device)[:, None]


def _compute_checksums(integers: Tensor) -> Tensor:
    return (integers * draw_factors(integers.shape[1], integers.device)).sum(1)
