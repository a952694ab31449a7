"""Predicts a step of the tree all-reduce at any bits, and chooses the bits that should reach a loss soonest.

The speed of some bits is their sample efficiency, from a fixed table, divided by the time of their step. For that time,
buckets queue at the network in the order in which the backward pass fills them.
"""

from collections.abc import Mapping, Sequence
from math import inf
from typing import Final, Literal, NamedTuple

import numpy as np

from decentral.compression.trees.block_codes import is_factorized, is_rotated
from decentral.compression.trees.factor_average import FactorMessages
from decentral.compression.trees.factors import choose_rank, count_dense_bytes
from decentral.compression.trees.matrix import Matrix
from decentral.topology.trees.packing import Packing

BitSetting = float | Literal["auto"]
AUTO: Final = "auto"
FIRST_BITS = 4
"""What `auto` sends until it has chosen."""
TIE = 0.01
"""Speeds within this share of the best count as equal to it, and the most bits among them win."""


CANDIDATES: dict[float, float] = {
    **{16: 1.0, 8: 1.0, 4: 1.0, 2: 0.97, 1: 0.83},
    **{0.9: 0.92, 0.7: 0.89, 0.5: 0.84, 0.4: 0.8, 0.3: 0.74, 0.25: 0.7, 0.2: 0.65, 0.15: 0.58, 0.1: 0.47},
}
"""The bits among which `auto` chooses, with the samples that DDP needs for a loss divided by those that they need."""
_WORK: dict[float, float] = {32: 0.35, 16: 0.35, 8: 1.0, 4: 1.0, 2: 1.3, 1: 1.2}
"""The time of a codec for an element, relative to 4 bits."""
_FACTOR_WORK = 2.0
_RANK_WORK = 0.04
"""The same for factors: without their products, and for each rank of these."""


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


class Message(NamedTuple):
    """One bucket's average.

    Attributes:
        lead_s: how long before the step's last bucket it is full.
        work_s: of the codec.
    """

    lead_s: float
    nbytes: float
    work_s: float = 0.0


def find_first_bits(setting: BitSetting) -> float:
    """Return the bits of a run's first steps."""
    return FIRST_BITS if setting == AUTO else setting


def estimate_efficiency(bits: float) -> float:
    """Return the sample efficiency of any bits: that of `CANDIDATES`, between two rows their interpolation."""
    known = sorted(each for each in CANDIDATES if is_factorized(each) == is_factorized(bits))
    return float(np.interp(bits, known, [CANDIDATES[each] for each in known]))


def count_exchanges(bits: float) -> int:
    """Return how many all-reduces follow each other in a bucket: of norms and gradients, or of two factors."""
    return 1 + is_rotated(bits)


def estimate_work(matrices: Sequence[Matrix], bits: float) -> float:
    """Return the codec's time for some gradients, as the number of elements that take as long in 4 bits."""
    if not is_factorized(bits):
        return _WORK[bits] * sum(matrix.size for matrix in matrices)
    return sum(matrix.size * (_FACTOR_WORK + _RANK_WORK * choose_rank(matrix, bits)) for matrix in matrices)


def count_message_bytes(matrices: Sequence[Matrix], bits: float) -> int:
    """Return the bytes of all messages for some gradients, with their norms."""
    if is_factorized(bits):
        return FactorMessages.of_bucket(matrices, bits).count_bytes()
    return sum(count_dense_bytes(matrix, bits) for matrix in matrices)


def predict_delay_s(messages: Sequence[Message], links: TreeLinks, exchanges: int = 1) -> float:
    """Return by how many seconds the averages make a step longer. The codec's work holds up the backward pass."""
    ends_s = [-inf] * links.overlap
    free_s = -inf  # when the network has carried all earlier buckets
    held_s = 0.0
    for lead_s, nbytes, work_s in messages:
        encoded_s = max(held_s - lead_s, ends_s[-links.overlap]) + work_s / 2
        free_s = max(free_s, encoded_s) + nbytes * links.byte_s
        ends_s.append(free_s + exchanges * links.latency_s + work_s / 2)
        held_s += work_s
    return max(*ends_s, 0.0)


def compute_speed(bits: float, step_s: float) -> float:
    """Return how many of DDP's steps a second of training in some bits is worth."""
    return estimate_efficiency(bits) / max(step_s, 1e-12)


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
