"""Base-(k+1) graphs without idle nodes: the matrices of the authors' program, built from blocks in numpy."""

from collections.abc import Iterable
from functools import cache

import numpy as np
import pytest

from decentral.topology.stochastic_matrices import Floats
from tests.topology.schedules import load, neighbors, off_mean, turns


@cache
def cube(n: int, k: int) -> list[Floats]:
    """Hyper-Hypercube: the smallest factor first, whose nodes are next to each other."""
    factors, rest, stride, found = [], n, 1, []
    for factor in range(k + 1, 1, -1):
        while rest % factor == 0:
            factors.append(factor)
            rest //= factor
    if rest > 1:
        return []
    for factor in reversed(factors):
        average = np.kron(np.full((factor, factor), 1 / factor), np.eye(stride))
        stride *= factor
        found.append(np.kron(np.eye(n // stride), average))
    return found or [np.eye(1)]


def simple_base(n: int, k: int) -> list[Floats]:
    """Part l has nodes `first[l]` to `first[l + 1]` in pieces of `power[l]`; it spreads the mean after it has given."""
    if cube(n, k):
        return cube(n, k)
    power = [(k + 1) ** p for p in range(20, -1, -1) if n // (k + 1) ** p % (k + 1)]
    size = [n // p % (k + 1) * p for p in power]
    first = np.cumsum([0, *size])
    opening, found = len(cube(size[0], k)), []
    for m in range(opening + 1 + len(cube(power[0], k))):
        W, giver = np.eye(n), m - opening
        for part, (p, s) in enumerate(zip(power, size, strict=True)):
            place = slice(first[part], first[part + 1])
            since = giver - part - (part < len(size) - 1)
            if m < opening:
                W[place, place] = cube(s, k)[m % len(cube(s, k))]
            elif since >= 0:
                whole = cube(s, k) if s <= k else [np.kron(np.eye(s // p), V) for V in cube(p, k)]
                W[place, place] = whole[since % len(whole)]
            elif giver == part:
                W = give(W, first[part], s, p, k)
        found.append(W)
    return found


def give(W: Floats, begin: int, size: int, power: int, k: int) -> Floats:
    """Later parts, the last first, take from one node of each piece, the last first; the others average in groups."""
    n, pieces = len(W), size // power
    free = [list(range(begin + i * power, begin + (i + 1) * power)) for i in range(pieces)]
    later, bounds = begin + size, []
    while later < n:
        digit = max((k + 1) ** p for p in range(20) if (k + 1) ** p <= n - later)
        bounds.append((later, later + (n - later) // digit * digit))
        later = bounds[-1][1]
    for low, high in reversed(bounds):
        for taker in range(low, high):
            for piece in free:
                node = piece.pop()
                W[taker, node] = W[node, taker] = size / (n - begin) / pieces
    left = [node for piece in free for node in piece]
    for at in range(0, len(left), k + 1):
        group = left[at : at + k + 1]
        W[np.ix_(group, group)] = 1 / len(group)
    np.fill_diagonal(W, W.diagonal() + 1 - W.sum(axis=1))
    return W


def base(n: int, k: int) -> list[Floats]:
    smooth = max(d for d in range(1, n + 1) if n % d == 0 and cube(d, k))
    inside = [np.kron(np.eye(smooth), W) for W in simple_base(n // smooth, k)]
    across = [np.kron(W, np.eye(n // smooth)) for W in cube(smooth, k)]
    whole = simple_base(n, k)
    return whole if len(whole) < len(inside + across) else inside + across


@pytest.mark.parametrize("k", [1, 2, 3, 4])
@pytest.mark.parametrize(
    "sizes", [range(2, 18), pytest.param((18, 19, 23, 26, 30, 33, 47), marks=pytest.mark.long)], ids=["small", "large"]
)
@pytest.mark.long_except("small-2")
def test_they_are_those_of_the_authors_program(k: int, sizes: Iterable[int]) -> None:
    for n in sizes:
        topology = load("base_k", n, k=k, idle=False)
        found, expected = turns(topology), base(n, k)
        assert len(found) == len(expected), n
        for W, V in zip(found, expected, strict=True):
            np.testing.assert_allclose(W, V, rtol=0, atol=1e-14, err_msg=str(n))
        assert np.abs(off_mean(topology)).max() <= 1e-12, n
        assert max(map(neighbors, found)) <= k, n


def test_fewer_nodes_are_idle() -> None:
    """At most one in a turn that gives, or a part of one node."""

    def idle(without: bool) -> int:
        found = turns(load("base_k", 23, idle=not without))
        return int(sum((W.diagonal() == 1).sum() for W in found))

    assert idle(without=True) < idle(without=False) / 2
    assert len(turns(load("base_k", 23, idle=False))) == len(turns(load("base_k", 23)))
