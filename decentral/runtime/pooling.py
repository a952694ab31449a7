"""Share byte strings among all living ranks: evaluations, manifests and files of checkpoints.

The bytes travel in the driver's sums, which go on working when ranks fail. Each content has its own place in one
message. One rank writes the content there and all others write zeros, so the sum of the messages holds all contents.
"""

from collections.abc import Sequence
from typing import NamedTuple
from zlib import crc32

import torch

from decentral.runtime.drivers.rank import RankDriver

_WORD_BYTES = 4  # bytes in one number of a sum; float64 holds them exactly
_PART_BYTES = 1 << 24  # bytes in one sum


class _ContentKey(NamedTuple):
    """Identifies a content without its bytes."""

    purpose: int  # index in the argument `own` of `pool`
    size: int
    crc: int


def pool(driver: RankDriver, own: Sequence[bytes], patience_s: float = 0.0) -> list[list[bytes]]:
    """Return all the different contents that the ranks have, for each of several purposes.

    All ranks call this together. A content that several ranks have is sent only by the first of them, and a content
    that all ranks have is not sent at all.

    Args:
        own: this rank's content for each purpose; empty bytes if it has none. A purpose is just a position in this
            list, such as 0 for the earlier evaluations and 1 for the new one. All ranks give equally many.
        patience_s: extra time to wait for the other ranks, compared with a round.

    Returns:
        For each purpose, the contents in the order of the first rank that has each. A content is missing if the rank
        that should send it failed meanwhile.
    """
    (node,) = driver.hosted_nodes
    living, holders = _find_holders(driver, own, patience_s)

    # Each content that some rank lacks gets a place in one message. Its first holder fills that place.
    offsets: dict[_ContentKey, int] = {}
    parts = []
    end = 0
    for key, ranks in holders.items():
        if ranks != living:
            offsets[key] = end
            end += key.size
            parts.append(own[key.purpose] if ranks[0] == node else bytes(key.size))
    received = _overlay(driver, b"".join(parts))

    contents: list[list[bytes]] = [[] for _ in own]
    for key, ranks in holders.items():
        if node in ranks:
            content = own[key.purpose]
        else:
            start = offsets.get(key, end)  # no place if this rank is not among the living
            content = received[start : start + key.size]
        if crc32(content) == key.crc:  # a sender that has failed meanwhile leaves zeros in its place
            contents[key.purpose].append(content)
    return contents


def _find_holders(
    driver: RankDriver, own: Sequence[bytes], patience_s: float
) -> tuple[list[int], dict[_ContentKey, list[int]]]:
    """Gather the size and the CRC of all contents. Return the living ranks, and the ranks that have each content."""
    (node,) = driver.hosted_nodes
    sizes_and_crcs = [float(number) for content in own for number in (len(content), crc32(content))]
    rows = driver.gather({node: sizes_and_crcs}, patience_s)
    living = [rank for rank, row in enumerate(rows) if row[0] >= 0]  # the row of a dead rank is NaN
    holders: dict[_ContentKey, list[int]] = {}
    for rank in living:
        sizes = rows[rank][::2]
        crcs = rows[rank][1::2]
        for purpose, (size, crc) in enumerate(zip(sizes, crcs, strict=True)):
            if size:
                holders.setdefault(_ContentKey(purpose, int(size), int(crc)), []).append(rank)
    return living, holders


def _overlay(driver: RankDriver, message: bytes) -> bytes:
    """Return the sum of all ranks' messages. At each position, all ranks but one must have a zero."""
    parts = []
    for start in range(0, len(message), _PART_BYTES):
        part = bytearray(message[start : start + _PART_BYTES])
        padding = bytes(-len(part) % _WORD_BYTES)
        words = torch.frombuffer(part + padding, dtype=torch.uint32)
        summed = driver.sum(words.double()).to(torch.uint32)
        parts.append(summed.numpy().tobytes()[: len(part)])
    return b"".join(parts)
