"""Sums of integers over nodes, of which only the lowest bits travel; each node knows the others from a guess.

Several integers share a word of 64 bits as its digits, and may be of any size. Words add up modulo 2^64, so the sum of
the nodes' words is the word of their sums. A node subtracts the word of the least sums that it expects. What is left
has digits without a carry, if each sum is less than 2^bits above that. A checksum shows whether it was.

Reference for decoding by a node's own numbers: Lu and De Sa 2020 (arXiv:2002.11787).
"""

import torch
from torch import Tensor
from torch.nn.functional import pad

WORD_BITS = 64


def count_words(length: int, bits: int) -> int:
    """Return the words of a row of so many integers, with its checksum."""
    return -(-length // (WORD_BITS // bits)) + 1


def pack_rows(integers: Tensor, bits: int) -> Tensor:
    """Return the words `(rows, count_words)` of `integers: (rows, length)`, both int64."""
    return torch.cat([_join_digits(integers, bits), _compute_checksums(integers)[:, None]], 1)


def unpack_rows(words: Tensor, guess: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Return the integers `(rows, length)` of some words that are nearest to a guess, and which rows are wrong.

    A row is right if each of its integers is less than 2^(bits - 1) from its guess.
    """
    least = guess - (1 << (bits - 1))
    rest = words[:, :-1] - _join_digits(least, bits)
    digits = (rest[:, None] >> _list_shifts(bits, rest.device)).bitwise_and_((1 << bits) - 1)
    integers = least.add_(digits.flatten(1)[:, : guess.shape[1]])
    return integers, _compute_checksums(integers) != words[:, -1]


def draw_factors(length: int, device: torch.device) -> Tensor:
    """Return odd random integers `(length,)`, the same at all nodes."""
    drawn = torch.randint(2**62, (length,), generator=torch.Generator().manual_seed(0), device="cpu")
    return (2 * drawn + 1).to(device)


def _join_digits(integers: Tensor, bits: int) -> Tensor:
    shifts = _list_shifts(bits, integers.device)
    digits = pad(integers, (0, -integers.shape[1] % len(shifts))).view(len(integers), len(shifts), -1)
    return (digits << shifts).sum(1)


def _list_shifts(bits: int, device: torch.device) -> Tensor:
    """Return the place of each digit in a word, `(digits, 1)`."""
    return torch.arange(0, WORD_BITS - bits + 1, bits, device=device)[:, None]


def _compute_checksums(integers: Tensor) -> Tensor:
    return (integers * draw_factors(integers.shape[1], integers.device)).sum(1)
