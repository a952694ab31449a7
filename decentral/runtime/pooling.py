"""Bytes from some ranks to all that live, by the driver's collectives: evaluations, manifests, files of checkpoints."""

from collections.abc import Sequence
from zlib import crc32

import torch

from decentral.runtime.drivers.rank import RankDriver

_WORD = 4  # bytes in one number of a sum; float64 holds them exactly
_PART = 1 << 24  # bytes in one sum


def pool(driver: RankDriver, own: Sequence[bytes], patience_s: float = 0.0) -> list[list[bytes]]:
    """Return the different contents that the ranks have for each of some purposes; all ranks call this together.

    A content that several ranks have is sent by the first of them, and one that all have by none.

    Args:
        own: this rank's content for each purpose; empty if it has none.
        patience_s: seconds that the others may take longer than in a round to get here.

    Returns:
        For each purpose the contents in order of their first ranks, without those of ranks that failed meanwhile.
    """
    (node,) = driver.hosted_nodes
    marks = [float(mark) for content in own for mark in (len(content), crc32(content))]
    rows = driver.gather({node: marks}, patience_s)
    holders: dict[tuple[int, int, int], list[int]] = {}  # by purpose, size and CRC
    for other in (living := [other for other, row in enumerate(rows) if row[0] >= 0]):  # not NaN
        for purpose, (size, crc) in enumerate(zip(rows[other][::2], rows[other][1::2], strict=True)):
            if size:
                holders.setdefault((purpose, int(size), int(crc)), []).append(other)
    sent = {key: ranks[0] for key, ranks in holders.items() if ranks != living}
    parts = (own[purpose] if sender == node else bytes(size) for (purpose, size, _), sender in sent.items())
    received = _overlay(driver, b"".join(parts))
    start = 0
    found: list[list[bytes]] = [[] for _ in own]
    for (purpose, size, crc), ranks in holders.items():
        if crc32(content := own[purpose] if node in ranks else received[start : start + size]) == crc:
            found[purpose].append(content)
        start += size * (ranks != living)
    return found


def _overlay(driver: RankDriver, own: bytes) -> bytes:
    """Return the bytes of all ranks laid over each other; at each place, all ranks but one have a zero."""
    parts = []
    for start in range(0, len(own), _PART):
        part = bytearray(own[start : start + _PART])
        words = torch.frombuffer(part + bytes(-len(part) % _WORD), dtype=torch.uint32)
        parts.append(driver.sum(words.double()).to(torch.uint32).numpy().tobytes()[: len(part)])
    return b"".join(parts)
