"""Checks the first gradient of a wrapped training loop for two common mistakes that training would hide."""

import warnings
from collections.abc import Iterable, Sequence
from math import isfinite, sqrt

import torch
from torch import Tensor

from decentral.errors import find_stack_level
from decentral.interface.double_precision import copy_to_host, squared_norm
from decentral.runtime.coordination.reporter import Reporter

NO_GRADIENT = "the first optimizer.step() found no gradient; call loss.backward() before it and zero_grad() after"
_PIECE = 1 << 18
"""Numbers that `fingerprint` converts at a time. A float64 copy of a whole model would raise the peak memory."""


class FirstGradientCheck:
    """Warns if the first step has no gradient, or if two neighbors compute the same first gradient.

    Equal gradients suggest that the nodes train on the same samples. Only node 0 compares its gradient with those of
    its neighbors. Fingerprints are part of the nodes' reports, so no node waits for another.

    Args:
        neighbors: the nodes with whose gradients this node compares its own; none at other nodes than the first.
    """

    def __init__(self, reporter: Reporter, neighbors: Sequence[int]) -> None:
        self._reporter = reporter
        self._unread = [*neighbors]

    def record(self, gradient: Iterable[Tensor]) -> None:
        """Publish the fingerprint of this node's gradient, given in parts. Only the first call has an effect."""
        report = self._reporter.report
        if report.first_gradient:
            return
        total, norm = fingerprint(*gradient)
        report.first_gradient = f"{total!r} {norm!r}"
        self._reporter.send()
        if norm == 0 or not isfinite(norm):  # such gradients may be equal although the samples differ
            self._unread.clear()
        if norm == 0:
            warnings.warn(NO_GRADIENT, stacklevel=find_stack_level())

    def compare(self) -> None:
        """Compare this node's gradient with its neighbors', as far as they are published. Call this after each step."""
        own = self._reporter.report.first_gradient
        while own and self._unread:
            report = self._reporter.reports.read(self._unread[0])
            if report is None or not report.first_gradient:
                return
            neighbor = self._unread.pop(0)
            if report.first_gradient == own:
                self._unread.clear()
                warnings.warn(
                    f"nodes {self._reporter.node} and {neighbor} computed the same first gradient, so they seem to "
                    "train on the same samples; give each node its own, such as by "
                    "DistributedSampler(data, decentral.size(), decentral.rank())",
                    stacklevel=find_stack_level(),
                )


def fingerprint(*vectors: Tensor) -> tuple[float, float]:
    """Return the sum and the norm of a vector, given whole or in parts. In practice, they identify the vector."""
    pieces = [piece for vector in vectors for piece in torch.split(vector, _PIECE)]
    total = sum(float(copy_to_host(piece).sum()) for piece in pieces)
    norm = sqrt(sum(map(squared_norm, pieces)))
    return total, norm
