"""Hops of random walks, compiled: the same code runs at a node that has a token and in simulations of thousands.

A walk at node i draws u, uniform in [0, 1). It proposes neighbor j with probability q_ij = w_ij / sum_k w_ik, accepts
it with probability a_ij = min(1, r_ij) and stays at i otherwise. The range of u is divided into cells, one for each
neighbor, ascending: as wide as w_ij, of which the share a_ij leads to j and the rest back to i. So one random number is
enough, and the kernels that depend on visits use the same cells, bit for bit, at alpha = 0.

A node's excess is log(x_i / mu_i): its visits x_i relative to the target mu_i, both up to a factor.

    srrw   weight of j: w_ij a_ij (x_j / mu_j)^-alpha, of staying: sum_j w_ij (1 - a_ij) (x_i / mu_i)^-alpha
    hdt    a_ij = min(1, r_ij ((x_j / mu_j) / (x_i / mu_i))^-alpha)

All compiled code of walks is in this file, since numba's cache of a function is renewed only if its own file changes.
"""

from math import exp, inf, log

import numpy as np
from numpy.typing import NDArray

from decentral.compiled import jit, subroutine

Floats = NDArray[np.float64]
Integers = NDArray[np.int64]

STAY = -1
NO_NODE = -1
MIN_LOG_RATE = -700.0
"""Smallest log of a rate; below it the exponential is 0 or close to it."""

MARKOV, NON_BACKTRACKING, SELF_REPELLENT, HISTORY_DRIVEN = range(4)
"""Kinds of walks."""


@jit
def draw_uniform(key: np.uint64, visit: int) -> float:
    """Return the number in [0, 1) of one visit: SplitMix64 (Steele, Lea and Flood 2014), at any index of its stream."""
    z = np.uint64(key) + np.uint64(visit + 1) * np.uint64(0x9E3779B97F4A7C15)
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return float((z ^ (z >> np.uint64(31))) >> np.uint64(11)) * 2.0**-53


@jit
def excess(count: float, log_target: float) -> float:
    """Return log(x_i / mu_i)."""
    return log(count) - log_target


@subroutine
def acceptance(log_rate: float) -> float:
    """Return min(1, r) from log r."""
    return 1.0 if log_rate >= 0 else exp(log_rate)


@jit
def hop(
    kind: int,
    alpha: float,
    places: Integers,
    own: int,
    previous: int,
    widths: Floats,
    log_rates: Floats,
    excesses: Floats,
    u: float,
) -> int:
    """Return the next neighbor as an index into `places`, or STAY.

    Args:
        kind: MARKOV, NON_BACKTRACKING, SELF_REPELLENT or HISTORY_DRIVEN.
        alpha: strength of the repulsion by visits, 0 or more.
        places: `(k,)` indices of the neighbors, ascending, in `excesses`.
        own: index of the node itself there.
        previous: index of the walk's previous node, or NO_NODE; for NON_BACKTRACKING.
        widths: `(k,)` w_ij.
        log_rates: `(k,)` log r_ij.
        excesses: log(x / mu) at these indices: all of them for SELF_REPELLENT, of the node itself and of the proposed
            neighbor for HISTORY_DRIVEN, none for the others.
        u: in [0, 1).
    """
    if kind == NON_BACKTRACKING:
        return _hop_non_backtracking(places, previous, u)
    if kind == SELF_REPELLENT:
        return _hop_self_repellent(alpha, places, own, widths, log_rates, excesses, u)
    cell, left = propose(widths, u)
    if cell == STAY:
        return STAY
    log_rate = log_rates[cell]
    if kind == HISTORY_DRIVEN:
        log_rate -= alpha * (excesses[places[cell]] - excesses[own])
    return cell if left < widths[cell] * acceptance(log_rate) else STAY


@jit
def propose(widths: Floats, u: float) -> tuple[int, float]:
    """Return the cell that contains u, and the distance of u from its start; STAY if there is no cell."""
    x, begin = u * _sum(widths), 0.0
    for cell in range(len(widths)):
        if x < begin + widths[cell]:
            return cell, x - begin
        begin += widths[cell]
    return STAY, 0.0


@subroutine
def _sum(widths: Floats) -> float:
    total = 0.0
    for width in widths:
        total += width
    return total


@subroutine
def _hop_non_backtracking(places: Integers, previous: int, u: float) -> int:
    """Choose uniformly among the neighbors except the previous one; go back from a dead end."""
    k, back = len(places), -1
    for index in range(k):
        if places[index] == previous:
            back = index
    if back < 0 or k == 1:
        return int(u * k) if k else STAY
    chosen = int(u * (k - 1))
    return chosen if chosen < back else chosen + 1


@subroutine
def _hop_self_repellent(
    alpha: float, places: Integers, own: int, widths: Floats, log_rates: Floats, excesses: Floats, u: float
) -> int:
    """Draw from K_i[x], in log space relative to the largest weight, so that no alpha and no count overflows."""
    largest = -inf
    for cell in range(len(places)):
        if log_rates[cell] > MIN_LOG_RATE:
            largest = max(largest, -alpha * excesses[places[cell]])
        if log_rates[cell] < 0:
            largest = max(largest, -alpha * excesses[own])
    staying = _tilt(alpha, excesses[own], largest)
    going, cells = np.empty(len(places)), np.empty(len(places))
    for cell in range(len(places)):
        a = acceptance(log_rates[cell])
        # At alpha = 0 the tilts are 1 and a + (1 - a) rounds to 1 for every a, so the cells are those of `propose`.
        accepted = a * _tilt(alpha, excesses[places[cell]], largest)
        going[cell], cells[cell] = widths[cell] * accepted, widths[cell] * (accepted + (1 - a) * staying)
    chosen, left = propose(cells, u)
    return chosen if chosen != STAY and left < going[chosen] else STAY


@subroutine
def _tilt(alpha: float, excess: float, largest: float) -> float:
    """Return (x / mu)^-alpha over the largest; a place of weight 0 may exceed the largest, and must not overflow."""
    return exp(min(0.0, -alpha * excess - largest))


@jit
def simulate_path(
    kind: int,
    alpha: float,
    starts: Integers,
    neighbors: Integers,
    widths: Floats,
    log_rates: Floats,
    log_target: Floats,
    counts: Floats,
    key: np.uint64,
    path: Integers,
) -> None:
    """Simulate a whole walk: write the nodes of the visits 0..T-1 to `path` (T,), and add them to `counts` (n,).

    The arrays up to `log_target` are those of `markov_chain.Chain`. Visit 0 is at a node drawn uniformly.
    """
    excesses = np.empty(len(counts))
    for i in range(len(counts)):
        excesses[i] = excess(counts[i], log_target[i])
    previous = int(NO_NODE)  # for the bare constant, `hop` would be compiled once more
    node = int(draw_uniform(key, 0) * len(counts))
    for visit in range(len(path)):
        if visit > 0:
            a, b = starts[node], starts[node + 1]
            u = draw_uniform(key, visit)
            chosen = hop(kind, alpha, neighbors[a:b], node, previous, widths[a:b], log_rates[a:b], excesses, u)
            previous, node = node, node if chosen == STAY else neighbors[a + chosen]
        path[visit] = node
        counts[node] += 1
        excesses[node] = excess(counts[node], log_target[node])


@jit
def measure_path(path: Integers, target: Floats, marks: Integers, visits: Integers, distances: Floats) -> int:
    """Count the visits of a path to each node in `visits` (n,), and measure its distance to the target at `marks`.

    `distances` (C,) receives the total variation between the shares of visits until then and the target.

    Returns:
        The number of visits after which every node had one; -1 if some have none.
    """
    mark, unseen, cover = 0, len(visits), -1
    for step in range(len(path)):
        node = path[step]
        if visits[node] == 0:
            unseen -= 1
            if unseen == 0:
                cover = step + 1
        visits[node] += 1
        while mark < len(marks) and marks[mark] == step + 1:
            distance = 0.0
            for i in range(len(visits)):
                distance += abs(visits[i] / (step + 1) - target[i])
            distances[mark] = distance / 2
            mark += 1
    return cover


@jit
def simulate_sa_srrw(
    alpha: float,
    a: float,
    b: float,
    starts: Integers,
    neighbors: Integers,
    widths: Floats,
    log_rates: Floats,
    log_target: Floats,
    pulls: Floats,
    key: np.uint64,
    marks: Integers,
    errors: Floats,
) -> None:
    """Simulate a token of SA-SRRW on f_i(x) = (x - pulls_i)^2 / 2, from 0; write x^2 after each of `marks` to `errors`.

    Args:
        a, b: visit t counts for the share (t + 2)^-a of all visits, and steps with (t + 2)^-b.
        pulls: `(n,)`, of mean 0 under the target, so that 0 is the optimum.
    """
    counts, total = np.exp(log_target), float(len(log_target))
    excesses = np.zeros(len(counts))
    x, mark, node = 0.0, 0, int(draw_uniform(key, 0) * len(counts))
    for visit in range(marks[-1]):
        x -= (visit + 2.0) ** -b * (x - pulls[node])
        gamma = (visit + 2.0) ** -a
        # Scale the new visit up instead of all earlier counts down: a factor common to all counts does not matter.
        total /= 1 - gamma
        counts[node] += gamma * total
        excesses[node] = excess(counts[node], log_target[node])
        if total > 1e200:  # the growing counts would overflow
            total /= 1e200
            for i in range(len(counts)):
                counts[i] /= 1e200
                excesses[i] = excess(counts[i], log_target[i])
        while mark < len(marks) and marks[mark] == visit + 1:
            errors[mark] = x * x
            mark += 1
        s, e = starts[node], starts[node + 1]
        u = draw_uniform(key, visit + 1)
        chosen = _hop_self_repellent(alpha, neighbors[s:e], node, widths[s:e], log_rates[s:e], excesses, u)
        node = node if chosen == STAY else neighbors[s + chosen]
