"""Weighted sums of flat vectors, for gossip and for adding decoded messages.

A chain of torch operations reads a vector of 40 MB several times, and memory bandwidth limits its speed; the loops read
and write each element once. Products and sums are rounded one by one, in the order given, so all versions and devices
compute the same bits. That is why no definition uses torch's `alpha`, which some devices fuse with the sum.
"""

from collections.abc import Callable, Sequence
from math import fsum
from typing import ParamSpec, TypeVar

import torch
from torch import Tensor

from decentral.primitives.dispatch import Primitive, primitive

P = ParamSpec("P")
R = TypeVar("R")

DTYPES = (torch.float32, torch.float64)
"""Those for which there are loops."""
WEIGHT_TOLERANCE = 1e-10
"""More than the sum of a row of a doubly stochastic mixing matrix may differ from 1."""

_is_warm = False


def once_warm(operation: Primitive[P, R]) -> Callable[P, R]:
    """Return the primitive after `use_loops`, else its definition: loading numba takes longer than a short run."""
    return operation if _is_warm else operation.definition


def use_loops(dtype: torch.dtype) -> None:
    """Use the loops from now on, and start numba with the shortest. Methods differ in which others they call."""
    global _is_warm
    if dtype in DTYPES:
        _is_warm = True
        x = torch.zeros(1, dtype=dtype, device="cpu")
        add_at_(x, x.long(), 1.0, x)


def warm_up(dtype: torch.dtype) -> None:
    """Call `use_loops`, and compile all loops of gossip or load them from disk, before a measurement begins."""
    use_loops(dtype)
    if dtype in DTYPES:
        x, y, out = (torch.zeros(1, dtype=dtype, device="cpu") for _ in range(3))
        sum_into(out, [1.0], [x])
        discard_rounding(x, y, 1, out=out)
        for total in {dtype, torch.float64}:
            add_weighted_(out.to(total), [1.0], [y], x, dtype)
        add_weighted_(out, [1.0], [x.bfloat16()])


def sum_weights(weights: Sequence[float]) -> float:
    """Return the sum of some weights; exactly 1 or 0 if it differs from that only as their rounding explains."""
    total = fsum(weights)
    if abs(total - 1) <= WEIGHT_TOLERANCE:
        return 1.0
    return 0.0 if abs(total) <= WEIGHT_TOLERANCE * abs(weights[0]) else total


@primitive(loop=True)
def sum_into(out: Tensor, weights: Sequence[float], vectors: Sequence[Tensor]) -> None:
    """Compute `out <- sum_j w_j v_j` as `s v_0 - ((w_1 (v_0 - v_1) + w_2 (v_0 - v_2)) + ...)`, where `s = sum_j w_j`.

    Each operation is rounded to the vectors' dtype, or to float32 if that is wider. Where the vectors are equal, the
    result is `s v_0` to the bit.

    Args:
        out: `(d,)`; may be one of the vectors.
        weights: k numbers; the error is smallest if the first has the largest magnitude.
        vectors: k vectors `(d,)`, k >= 1.
    """
    first, *others = map(_detach, vectors)
    first = first.to(torch.promote_types(first.dtype, torch.float32))
    terms = (torch.sub(first, other).mul_(weight) for weight, other in zip(weights[1:], others, strict=True))
    total = next(terms, 0.0)
    for term in terms:
        total += term
    scale = sum_weights(weights)
    torch.sub(first if scale == 1 else first * scale, total, out=out)


@primitive(loop=True)
def sum_into_rows(out: Tensor, weights: Tensor, terms: Tensor, stack: Tensor) -> None:
    """Compute many sums as `sum_into` does, with the same bits.

    Args:
        out: `(m, d)`, contiguous; it shares no memory with `stack`.
        weights: `(m, k)`, contiguous. For each sum, `sum_weights` of its weights, and then all of them but the first.
        terms: `(m, k)`, for each sum the rows of `stack` that it has.
        stack: `(n, d)`, whose rows are contiguous.
    """
    torch.index_select(stack, 0, terms[:, 0], out=out)
    total = torch.zeros_like(out)
    other = torch.empty_like(out)
    for position in range(1, terms.shape[1]):
        torch.index_select(stack, 0, terms[:, position], out=other)
        total.add_(torch.sub(out, other, out=other).mul_(weights[:, position, None]))
    out.mul_(weights[:, :1]).sub_(total)


@primitive(loop=True, kernel=True)
def add_weighted_(
    total: Tensor,
    weights: Sequence[float],
    vectors: Sequence[Tensor],
    own: Tensor | None = None,
    dtype: torch.dtype | None = None,
) -> None:
    """Compute `total <- ((total + w_0 (v_0 - own)) + w_1 (v_1 - own)) + ...`.

    Args:
        total: `(d,)`, none of the other vectors. Sums are rounded to its dtype.
        weights: k numbers.
        vectors: k vectors `(d,)` of any floating-point dtype, k >= 0.
        own: one more, or None for zeros.
        dtype: to which differences and products are rounded; by default that of `total`.
    """
    for weight, vector in zip(weights, vectors, strict=True):
        term = _detach(vector).to(dtype or total.dtype)
        total.add_(term * weight if own is None else torch.sub(term, _detach(own)).mul_(weight))


@primitive(loop=True)
def add_at_(total: Tensor, indices: Tensor, weight: float, values: Tensor) -> None:
    """Compute `total[indices] += weight * values` in the dtype of `total`, for distinct int64 indices within it."""
    # `index_add_` would round subnormal numbers to zero on a GPU.
    total.index_copy_(0, indices, total.index_select(0, indices).add_(values.to(total.dtype) * weight))


@primitive(loop=True)
def add_product_(total: Tensor, weight: float | None, p: Tensor, q: Tensor) -> None:
    """Compute `total += weight * (p^T q)`, or without a weight `total <- p^T q`, for `p: (r, m)` and `q: (r, n)`.

    The r terms are added in order, in the factors' dtype. The order of `matmul` depends on the machine.

    Args:
        total: `(m n,)`, the matrix by rows.
    """
    product = torch.outer(p[0], q[0]).view(-1)
    for k in range(1, len(p)):
        product += torch.outer(p[k], q[k]).view(-1)
    if weight is None:
        total.copy_(product)
    else:
        add_weighted_(total, (weight,), (product,))


@primitive(loop=True)
def keep_close(out: Tensor, result: Tensor, before: Tensor, tolerance: float) -> None:
    """Write `result` to `out`, but `before` where they differ by at most this share of it; `out` may be either."""
    torch.where((result - before).abs_() <= before.abs().mul_(tolerance), before, result, out=out)


def discard_rounding(result: Tensor, before: Tensor, terms: int, *, out: Tensor) -> Tensor:
    """Write a mean to `out`, but keep each number of `before` from which it differs by no more than its rounding error.

    For means that are a sum divided by a count, as those of an all-reduce and of push-sum: in floating point,
    `(x + x + x) / 3` is not x. A number that no node has changed would move in each round.

    Args:
        result: `(d,)`, the mean.
        before: `(d,)`, what it is in exact arithmetic if no node has changed its model.
        terms: number of the sum's terms.
        out: `(d,)`; may be `result` or `before`.
    """
    if not out.is_meta:
        tolerance = (terms + 4) * torch.finfo(result.dtype).eps / 2  # 4: for weighting the terms, and for the division
        once_warm(keep_close)(out, result, before, tolerance)
    return out


def _detach(vector: Tensor) -> Tensor:
    return vector.detach() if vector.requires_grad else vector
