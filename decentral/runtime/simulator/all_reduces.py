"""Duration of an all-reduce in virtual time, by the algorithms that communication libraries use.

With n nodes, latency a, and b seconds for the whole vector on a link:

    ring                 2 (n-1) (a + b/n)
    halving, doubling    2 log2(n) a + 2 (n-1)/n b      n a power of two; other numbers exchange two vectors more

The second is never slower if n is a power of two. gloo uses the ring, and NCCL chooses by size.

Reference: Thakur, Rabenseifner and Gropp 2005, Optimization of collective communication operations in MPICH.
"""

from collections.abc import Callable, Sequence

TimeFunction = Callable[[int, int, float], float]
"""Computes the seconds that a message of so many bytes takes between two nodes."""


def compute_ring_s(members: Sequence[int], nbytes: int, send_s: TimeFunction) -> float:
    """Return the seconds of 2 (n-1) hops of 1/n of the data around the ring, each as slow as the slowest link."""
    pairs = zip(members, [*members[1:], members[0]], strict=True)
    return 2 * (len(members) - 1) * max(send_s(i, j, nbytes / len(members)) for i, j in pairs)


def compute_halving_s(members: Sequence[int], nbytes: int, send_s: TimeFunction) -> float:
    """Return the seconds of exchanges of halves, quarters and so on of the data, and of the same in reverse."""
    size = 1 << (len(members).bit_length() - 1)
    total_s, distance, part = 0.0, size // 2, nbytes / 2
    while distance:
        total_s += max(send_s(members[i], members[i ^ distance], part) for i in range(size))
        distance, part = distance // 2, part / 2
    others = [send_s(members[i], members[i - size], nbytes) for i in range(size, len(members))]
    return 2 * (total_s + max(others, default=0.0))
