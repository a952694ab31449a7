"""Aggregation rules: what a node takes in place of the weighted mean, if up to f of its neighbors are Byzantine.

Node i has m vectors, its own x_i among them. Each rule computes the change x_i+ - x_i from d_j = x_j - x_i:

    nearest-neighbors   the mean of the m - f shortest d_j
    clipping            sum_j w_ij d_j min(1, tau / ||d_j||)
    trimmed-mean        in each coordinate, the mean without the f smallest and the f largest numbers
    median              in each coordinate, the middle number, or the mean of the two middle ones
    geometric-median    argmin_z sum_j ||z - d_j||, by Weiszfeld's iteration
    krum                the d_j of least score: the sum of squared distances to its m - f - 2 nearest others
    multi-krum          the mean of the m - f of least score

With bucketing, the last five see the means of random groups of vectors. A d_j without a finite length is a lie for
sure: it is left out first, and m and f are smaller by one. Of equal candidates, the lower node is taken.

References: Farhadkhani et al. 2023 (nearest neighbors) and He, Karimireddy and Jaggi 2022 (clipping), as in the
authors' code. Not checked against the papers' text: Yin et al. 2018 (trimmed mean, median), Pillutla, Kakade and
Harchaoui 2022 (geometric median), Blanchard et al. 2017 (Krum), Karimireddy, He and Jaggi 2022 (bucketing).
"""

import math
from abc import abstractmethod
from collections.abc import Callable, Mapping
from typing import Annotated, ClassVar, Literal, NamedTuple

import numpy as np
import torch
from pydantic import Field
from torch import Tensor
from torch.linalg import vector_norm

from decentral.config.section import ByName, NameShorthand, Section
from decentral.interface.peer import weighted_sum

MIN_DISTANCE = 1e-12
"""Smallest distance by which Weiszfeld's iteration divides."""


class Neighborhood(NamedTuple):
    """What a node has in one gossip step; vectors `(d,)` and weights are by node, and include its own."""

    node: int
    vectors: Mapping[int, Tensor]
    weights: Mapping[int, float]
    build_generator: Callable[[str], np.random.Generator]  # of a purpose in this gossip step


class _Differences(NamedTuple):
    rows: Tensor  # (m, d) d_j, in ascending order of nodes
    lengths: list[float]
    nodes: list[int]
    f: int  # Byzantine nodes that may be among them


class WeightedMean(Section):
    """The weighted mean of plain gossip. It tolerates no Byzantine node, and shows the effect of an attack."""

    uses_weights: ClassVar[bool] = True

    name: Literal["mean"]

    def aggregate(self, around: Neighborhood) -> Tensor:
        """Return the node's new vector `(d,)`."""
        return weighted_sum(around.weights, around.vectors, torch.empty_like(around.vectors[around.node]))


class RobustRule(Section):
    """A rule whose result f neighbors cannot move arbitrarily far."""

    uses_weights: ClassVar[bool] = False

    name: str
    f: int = Field(1, ge=0)
    """Number of Byzantine neighbors per node that the rule tolerates."""

    def count_required_vectors(self) -> tuple[int, str]:
        """Return the least m, and the reason for it."""
        return 2 * self.f + 1, "so that honest models are the majority"

    def aggregate(self, around: Neighborhood) -> Tensor:
        """Return the node's new vector `(d,)`; a copy of its own if there are too few for the rule."""
        own, nodes = around.vectors[around.node], sorted(around.vectors)
        if len(nodes) < self.count_required_vectors()[0]:
            return own.clone()
        rows = torch.stack([around.vectors[j] for j in nodes])
        rows = rows.to(torch.promote_types(own.dtype, torch.float32)).sub_(own)
        lengths = vector_norm(rows, dim=1).tolist()
        kept = [k for k, length in enumerate(lengths) if math.isfinite(length)]
        if len(kept) <= 1:
            return own.clone()
        exposed = len(nodes) - len(kept)
        differences = _Differences(
            rows[kept] if exposed else rows,
            [lengths[k] for k in kept],
            [nodes[k] for k in kept],
            max(0, self.f - exposed),
        )
        return self._compute_change(differences, around).add_(own).to(own.dtype)

    @abstractmethod
    def _compute_change(self, differences: _Differences, around: Neighborhood) -> Tensor:
        """Return x_i+ - x_i as a new tensor `(d,)`."""


class NearestNeighbors(RobustRule):
    """Nearest-neighbor averaging (NNA): the mean without the f models that are farthest from the node's own."""

    name: Literal["nearest-neighbors"]

    def _compute_change(self, differences: _Differences, around: Neighborhood) -> Tensor:  # noqa: ARG002
        rows, lengths, _, f = differences
        return _average_lowest(rows, lengths, len(rows) - f)


class SelfCenteredClipping(RobustRule):
    """Self-centered clipping (ClippedGossip): gossip that clips each neighbor's distance from the node to a radius."""

    uses_weights: ClassVar[bool] = True

    name: Literal["clipping"]
    radius: float | None = Field(None, ge=0)
    """tau: clipping radius. A neighbor moves a node by at most its weight times tau. The default is the (f+1)-th
    largest distance."""

    def count_required_vectors(self) -> tuple[int, str]:
        if self.radius is not None or not self.f:
            return 1, ""
        return self.f + 2, "so that an honest model bounds the radius, unless `radius` is given"

    def _compute_change(self, differences: _Differences, around: Neighborhood) -> Tensor:
        rows, lengths, nodes, f = differences
        radius = sorted(lengths)[-f - 1] if self.radius is None else self.radius
        factors = [radius / length if length > radius else 1.0 for length in lengths]
        return rows.new_tensor([around.weights[j] * factor for j, factor in zip(nodes, factors, strict=True)]) @ rows


class SymmetricRule(RobustRule):
    """A rule that treats the node's own vector as any other, so that means of buckets can stand for the vectors."""

    bucket_size: int = Field(1, ge=1)
    """Bucket size. The rule is applied to the means of random groups of this many models, which vary less than the
    models themselves."""

    def count_required_vectors(self) -> tuple[int, str]:
        count, reason = self._count_required_buckets()
        buckets = f", counted in buckets of {self.bucket_size}" if self.bucket_size > 1 else ""
        return (count - 1) * self.bucket_size + 1, reason + buckets

    def _count_required_buckets(self) -> tuple[int, str]:
        return super().count_required_vectors()

    def _compute_change(self, differences: _Differences, around: Neighborhood) -> Tensor:
        rows, size = differences.rows, self.bucket_size
        if size > 1:
            rows = rows[around.build_generator("buckets").permutation(len(rows)).tolist()]
            rows = torch.stack([rows[start : start + size].mean(0) for start in range(0, len(rows), size)])
        return self._find_center(rows, differences.f)

    @abstractmethod
    def _find_center(self, rows: Tensor, f: int) -> Tensor:
        """Return the center `(d,)` of `rows: (m, d)`, of which f may be lies."""


class TrimmedMean(SymmetricRule):
    """Coordinate-wise trimmed mean: the mean of each parameter without its f smallest and f largest values."""

    name: Literal["trimmed-mean"]

    def _find_center(self, rows: Tensor, f: int) -> Tensor:
        return _trim(rows, f)


class CoordinateMedian(SymmetricRule):
    """Coordinate-wise median: the middle value of each parameter, or the mean of the two middle ones."""

    name: Literal["median"]

    def _find_center(self, rows: Tensor, f: int) -> Tensor:  # noqa: ARG002
        return _trim(rows, (len(rows) - 1) // 2)  # torch.median would take the lower of two, and drift downwards


class GeometricMedian(SymmetricRule):
    """Geometric median: the point with the least sum of distances to the models."""

    name: Literal["geometric-median"]
    iterations: int = Field(4, ge=1, le=10_000)
    """Steps of Weiszfeld's iteration, which starts from the trimmed mean."""

    def _find_center(self, rows: Tensor, f: int) -> Tensor:
        # Not from the mean: a Byzantine node could put that farther away than any fixed number of steps comes back.
        center = _trim(rows, f)
        for _ in range(self.iterations):
            weights = vector_norm(rows - center, dim=1).clamp_(min=MIN_DISTANCE).reciprocal_()
            center = weights.div_(weights.sum()) @ rows
        return center


class _ScoringRule(SymmetricRule):
    def _count_required_buckets(self) -> tuple[int, str]:
        return 2 * self.f + 3, "so that every score has more than f distances"

    def _score(self, rows: Tensor, f: int) -> list[float]:
        # Distances by a matrix product would lose those of near models to rounding.
        distances = torch.cdist(rows, rows, compute_mode="donot_use_mm_for_euclid_dist").tolist()
        return [sum(each * each for each in sorted(row)[1 : len(rows) - f - 1]) for row in distances]


class Krum(_ScoringRule):
    """Krum: the one model that is closest to its nearest others."""

    name: Literal["krum"]

    def _find_center(self, rows: Tensor, f: int) -> Tensor:
        return _average_lowest(rows, self._score(rows, f), 1)


class MultiKrum(_ScoringRule):
    """Multi-Krum: the mean without the f models that are farthest from their nearest others."""

    name: Literal["multi-krum"]

    def _find_center(self, rows: Tensor, f: int) -> Tensor:
        return _average_lowest(rows, self._score(rows, f), len(rows) - f)


def _average_lowest(rows: Tensor, scores: list[float], count: int) -> Tensor:
    return rows[sorted(range(len(scores)), key=scores.__getitem__)[:count]].mean(0)


def _trim(rows: Tensor, f: int) -> Tensor:
    """Return the mean `(d,)` of each column of `rows: (m, d)` without its f smallest and f largest numbers."""
    # Passes of bubble sort over whole rows: torch.sort takes the d short columns one by one.
    rest = [*rows.unbind()]
    for carry, leave in [(torch.maximum, torch.minimum), (torch.minimum, torch.maximum)] * f:
        extreme = rest.pop()
        for index, row in enumerate(rest):
            extreme, rest[index] = carry(extreme, row), leave(extreme, row)
    return torch.stack(rest).mean(0)


Rule = WeightedMean | RobustRule

RuleSection = Annotated[
    NearestNeighbors
    | SelfCenteredClipping
    | TrimmedMean
    | CoordinateMedian
    | GeometricMedian
    | Krum
    | MultiKrum
    | WeightedMean,
    ByName,
    NameShorthand,
]
