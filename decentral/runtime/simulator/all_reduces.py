"""Duration of an all-reduce in virtual time, by the algorithms that communication libraries use.

With n nodes, latency a, and b seconds for the whole vector on a link:

    ring                 2 (n-1) (a + b/n)
    halving, doubling    2 log2(n) a + 2 (n-1)/n b      n a power of two; other numbers exchange two vectors more
    all links at once    2 a + 2 (n-1)/n b              each node sums one part, and a slow link carries only two

The second is never slower than the first if n is a power of two. gloo uses the ring, and NCCL chooses by size. A merge
uses all links, or a tree, in which a slow line carries the vector once in each direction, and both at the same time.

Reference: Thakur, Rabenseifner and Gropp 2005, Optimization of collective communication operations in MPICH.
"""

from collections.abc import Callable, Sequence
from itertools import permutations
from math import inf

from decentral.runtime.transport.groups.spanning_tree import TREE_PIECES

TimeFunction = Callable[[int, int, float], float]
"""Computes the seconds that a message of so many bytes takes between two nodes, or over one node's line."""


def compute_ring_s(members: Sequence[int], nbytes: int, send_s: TimeFunction) -> float:
    """Return the seconds of 2 (n-1) hops of 1/n of the data around the ring, each as slow as the slowest link."""
    pairs = zip(members, [*members[1:], members[0]], strict=True)
    return 2 * (len(members) - 1) * max(send_s(i, j, nbytes / len(members)) for i, j in pairs)


def compute_halving_s(members: Sequence[int], nbytes: int, send_s: TimeFunction) -> float:
    """Return the seconds of exchanges of halves, quarters and so on of the data, and of the same in reverse."""
    size = 1 << (len(members).bit_length() - 1)
    total_s = 0.0
    distance = size // 2
    part = nbytes / 2
    while distance:
        total_s += max(send_s(members[i], members[i ^ distance], part) for i in range(size))
        distance = distance // 2
        part = part / 2
    others = [send_s(members[i], members[i - size], nbytes) for i in range(size, len(members))]
    return 2 * (total_s + max(others, default=0.0))


def compute_spread_s(members: Sequence[int], nbytes: int, send_s: TimeFunction) -> float:
    """Return the seconds in which each node sends a part to each other one at once, and then the sum of its own."""
    part = nbytes / len(members)
    pairs = [*permutations(members, 2)]
    line_s = max(send_s(i, i, part * (len(members) - 1)) - send_s(i, i, 0) for i in members)
    return 2 * max((max(send_s(i, j, part), line_s + send_s(i, j, 0)) for i, j in pairs), default=0.0)


def compute_fastest_s(members: Sequence[int], nbytes: int, send_s: TimeFunction) -> float:
    """Return the seconds of the fastest algorithm, in which the node with the slowest line may be a leaf of another."""

    def compute_s(nodes: Sequence[int]) -> float:
        return min(each(nodes, nbytes, send_s) for each in (compute_ring_s, compute_halving_s, compute_spread_s))

    leaf = max(members, key=lambda node: send_s(node, node, nbytes))
    if not (others := [node for node in members if node != leaf]):
        return 0.0
    there_s = min(
        max(send_s(leaf, j, nbytes), send_s(j, leaf, nbytes)) + send_s(j, leaf, nbytes / TREE_PIECES) for j in others
    )
    return min(compute_s(members), there_s + compute_s(others) if others[1:] else inf)
