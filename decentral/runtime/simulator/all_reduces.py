"""Duration of an all-reduce in virtual time, by the algorithms that communication libraries use.

The simulator (`durations.py`) uses the ring, or `compute_fastest_s` with `clock.all_reduce: fastest`. Real ranks on an
emulated network (`paced_groups.py`) use the ring and all links at once, to know how long a collective must take.

A link connects two nodes. A line is one node's own connection to the network, which all its links share. With n nodes,
latency a, and b seconds for the whole vector on a link:

    ring                 2 (n-1) (a + b/n)
    halving, doubling    2 log2(n) a + 2 (n-1)/n b      n a power of two; else two more whole vectors are sent
    all links at once    2 a + 2 (n-1)/n b              each node sums one part, and a slow link carries only two parts

The second is never slower than the first if n is a power of two. gloo uses the ring, and NCCL chooses by size.

A merge, which averages the models of all nodes, uses all links or a tree. In a tree, a slow line carries the vector
once in each direction, and both at the same time. `compute_fastest_s` imitates that by making the slowest node a leaf.

Reference: Thakur, Rabenseifner and Gropp 2005, Optimization of collective communication operations in MPICH.
"""

from collections.abc import Callable, Sequence
from itertools import permutations

from decentral.runtime.transport.groups.spanning_tree import TREE_PIECES

TimeFunction = Callable[[int, int, float], float]
"""Called with sender, receiver and bytes; returns the seconds of one message. If sender and receiver are the same node,
it returns the seconds that the message takes on that node's line."""


def compute_ring_s(members: Sequence[int], nbytes: int, send_s: TimeFunction) -> float:
    """Return the seconds of 2 (n-1) hops of 1/n of the data around the ring, each as slow as the slowest link."""
    pairs = zip(members, [*members[1:], members[0]], strict=True)
    return 2 * (len(members) - 1) * max(send_s(i, j, nbytes / len(members)) for i, j in pairs)


def compute_halving_s(members: Sequence[int], nbytes: int, send_s: TimeFunction) -> float:
    """Return the seconds of exchanges of halves, quarters and so on of the data, and of the same in reverse."""
    size = 1 << (len(members).bit_length() - 1)  # the largest power of two that the members fill
    total_s = 0.0
    distance = size // 2
    part = nbytes / 2
    while distance:
        total_s += max(send_s(members[i], members[i ^ distance], part) for i in range(size))
        distance = distance // 2
        part = part / 2
    # Each further member hands its whole vector to a partner first, and gets the sum back at the end.
    handovers_s = [send_s(members[i], members[i - size], nbytes) for i in range(size, len(members))]
    return 2 * (total_s + max(handovers_s, default=0.0))


def compute_spread_s(members: Sequence[int], nbytes: int, send_s: TimeFunction) -> float:
    """Return the seconds of an all-reduce over all links at once.

    Each node sends one part of its vector to each other node, which sums that part and sends the sum to all.
    """
    part = nbytes / len(members)
    # The slowest line's time for all parts that leave its node, without latency.
    line_s = max(send_s(i, i, part * (len(members) - 1)) - send_s(i, i, 0) for i in members)
    arrivals_s = (max(send_s(i, j, part), line_s + send_s(i, j, 0)) for i, j in permutations(members, 2))
    return 2 * max(arrivals_s, default=0.0)


def compute_fastest_s(members: Sequence[int], nbytes: int, send_s: TimeFunction) -> float:
    """Return the seconds of the fastest of the three algorithms.

    If that is faster, the node with the slowest line stays out as a leaf: it sends its vector to one other node, and
    gets the sum back from there.
    """

    def compute_best_s(nodes: Sequence[int]) -> float:
        algorithms = compute_ring_s, compute_halving_s, compute_spread_s
        return min(compute_s(nodes, nbytes, send_s) for compute_s in algorithms)

    leaf = max(members, key=lambda node: send_s(node, node, nbytes))
    others = [node for node in members if node != leaf]
    if not others:
        return 0.0
    if len(others) == 1:
        return compute_best_s(members)
    # Both directions run at once, in pieces; the last piece of the sum comes back after that.
    leaf_s = min(
        max(send_s(leaf, j, nbytes), send_s(j, leaf, nbytes)) + send_s(j, leaf, nbytes / TREE_PIECES) for j in others
    )
    return min(compute_best_s(members), leaf_s + compute_best_s(others))
