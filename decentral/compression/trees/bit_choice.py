"""Predicts a step of the tree all-reduce at any bits, and chooses the bits that should reach a loss soonest.

The speed of some bits is their sample efficiency, from a fixed table, divided by the time of their step. That time is
the compute, the codec's work, and the wait after the backward pass. For the wait, buckets queue at the network in the
order in which they are filled.
"""

from collections.abc import Mapping, Sequence
from math import log
from typing import Final, Literal, NamedTuple

import numpy as np

from decentral.compression.trees.block_codes import FACTOR_BITS, TREE_CODES, is_factorized, is_rotated
from decentral.compression.trees.factor_average import list_messages
from decentral.compression.trees.factors import group_matrices
from decentral.compression.trees.matrix import Matrix
from decentral.topology.trees.packing import Packing

BitSetting = float | Literal["auto"]
AUTO: Final = "auto"
FIRST_BITS = 4
"""What `auto` sends until it has chosen."""
TIE = 0.015
"""Speeds within this share of the best count as equal to it, and the most bits among them win."""


class Candidate(NamedTuple):
    """What is known of some bits before a run."""

    efficiency: float  # the samples that DDP needs for a loss, divided by those that these bits need
    exchanges: int  # all-reduces that follow each other in a bucket
    work: float  # of the codec, relative to 4 bits


CANDIDATES: dict[float, Candidate] = {
    16: Candidate(1.0, 1, 0.5),
    8: Candidate(1.0, 2, 1.05),
    4: Candidate(1.0, 2, 1.0),
    2: Candidate(0.97, 2, 1.35),
}
"""The bits among which `auto` chooses."""


class TreeLinks(NamedTuple):
    """The time of an all-reduce along the trees.

    Attributes:
        latency_s: of one without bytes.
        byte_s: for each byte of a rank's message.
        overlap: how many buckets wait for their latencies at the same time.
    """

    latency_s: float
    byte_s: float
    overlap: int

    def compute_uplink_byte_s(self, packing: Packing) -> float:
        """Return the seconds in which the busiest node sends one byte; it sends several copies of a message."""
        return self.byte_s / max(map(packing.count_copies, range(packing.parents.shape[1])))


class StepShape(NamedTuple):
    """When the buckets of a step are filled.

    Attributes:
        compute_s: from the end of one step's averages to the next step's last gradient.
        leads_s: by bucket, how long before the last one it is full.
        codec_s: the codec's work on all buckets in 4 bits.
    """

    compute_s: float
    leads_s: Sequence[float]
    codec_s: float = 0.0


def find_first_bits(setting: BitSetting) -> float:
    """Return the bits of a run's first steps."""
    return FIRST_BITS if setting == AUTO else setting


def look_up(bits: float) -> Candidate:
    """Return the row of the table for any bits: between two rows their interpolation, and beyond it the nearest."""
    known = sorted(CANDIDATES)
    columns = zip(*(CANDIDATES[each] for each in known), strict=True)
    efficiency, exchanges, work = (float(np.interp(log(bits), np.log(known), column)) for column in columns)
    return Candidate(efficiency, round(exchanges), work)


def count_message_bytes(matrices: Sequence[Matrix], bits: float) -> int:
    """Return the bytes of all messages for some gradients, with their norms."""
    if is_factorized(bits):
        averages = list_messages(matrices, *group_matrices(matrices, bits, is_batched=False))
        return sum(count_message_bytes(each, FACTOR_BITS) for each in averages)
    return sum(TREE_CODES[bits].count_bytes(matrix.size) + matrix.norm_bytes * is_rotated(bits) for matrix in matrices)


def predict_wait_s(leads_s: Sequence[float], sizes: Sequence[float], links: TreeLinks, exchanges: int = 1) -> float:
    """Return how long the last bucket's mean follows its gradient, if the buckets' messages have `sizes` bytes."""
    ends_s = [-np.inf] * links.overlap
    free_s = -np.inf  # when the network has carried all earlier buckets
    for lead_s, nbytes in zip(leads_s, sizes, strict=True):
        free_s = max(free_s, -lead_s, ends_s[-links.overlap]) + nbytes * links.byte_s
        ends_s.append(free_s + exchanges * links.latency_s)
    return max(ends_s[-1], 0.0)


def predict_step_s(shape: StepShape, sizes: Sequence[float], links: TreeLinks, bits: float) -> float:
    """Return the seconds of a step in some bits, whose messages have `sizes` bytes by bucket."""
    _, exchanges, work = look_up(bits)
    return shape.compute_s + work * shape.codec_s + predict_wait_s(shape.leads_s, sizes, links, exchanges)


def compute_speed(bits: float, step_s: float) -> float:
    """Return how many of DDP's steps a second of training in some bits is worth."""
    return look_up(bits).efficiency / max(step_s, 1e-12)


def choose_bits(steps_s: Mapping[float, float]) -> float:
    """Return the best of `CANDIDATES`, given the seconds of a step for each of them."""
    speeds = {bits: compute_speed(bits, steps_s[bits]) for bits in CANDIDATES}
    return max(bits for bits, speed in speeds.items() if speed >= (1 - TIE) * max(speeds.values()))


def format_ratio(ratio: float) -> str:
    """Return a communication ratio in two digits at most, without an exponent."""
    return f"{float(f'{ratio:.2g}'):g}" if ratio >= 0.1 else f"{ratio:.2f}"


def describe_setting(bits: float, ratio: float, *, is_chosen: bool) -> str:
    """Return the first words of the line that a run logs."""
    unit = "bit" if bits == 1 else "bits"
    origin = ", chosen by `auto`," if is_chosen else ""
    return f"tree all-reduce in {bits:g} {unit}{origin} at a communication ratio of {format_ratio(ratio)}"
