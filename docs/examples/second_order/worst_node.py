"""Frank-Wolfe for the largest loss of any node.

Paper: Vladarean, Doikov, Jaggi and Flammarion 2023, Linearization Algorithms for Fully Composite Optimization,
arXiv:2302.12808.

For F(f(x)) on a compact set, linearize only the smooth f: v minimizes F(f(x) + J(x) (v - x)), and then
x <- x + 2 / (k + 2) (v - x). Here F is the maximum, f_i = |x - c_i|^2 / 2, and the set is the simplex.

Covers: the basic method; not the accelerated one.
Our form: a maximum cannot be averaged, so nodes gather all values and gradients, and solve the same linear program.
Checked against: nothing yet.
Run: python worst_node.py
"""

from functools import partial

import numpy as np
import torch
from scipy.optimize import linprog

import decentral

SIZE = 10


def minimize_linearization(x, values, gradients):
    """Return v and the least t with `values + gradients (v - x) <= t`, which is a lower bound of the optimum."""
    below_t = np.c_[gradients, -np.ones(len(values))], (gradients @ x - values).numpy()
    sum_is_one = np.r_[np.ones(SIZE), 0][None], [1]
    solution = linprog(np.r_[np.zeros(SIZE), 1], *below_t, *sum_is_one, bounds=[(0, 1)] * SIZE + [(None, None)])
    return torch.from_numpy(solution.x[:-1]), solution.fun


async def minimize(peer, steps):
    """Return this node's center."""
    center, x = 0.3 * torch.randn(SIZE), torch.full((SIZE,), 1 / SIZE)
    for k in range(steps):
        table = await peer.gather(((x - center).square().sum() / 2, x - center))
        values, gradients = map(torch.stack, zip(*table, strict=True))
        v, bound = minimize_linearization(x, values, gradients)
        peer.record(largest=values.max(), bound=bound)
        x = x + 2 / (k + 2) * (v - x)
    return center


def main():
    torch.set_default_dtype(torch.float64)
    records = decentral.run_program(partial(minimize, steps=200), "ring", nodes=4).records[0]
    largest, gap = records["largest"], records["largest"][-1] - records["bound"].max()
    print(
        f"200 steps take the largest loss from {largest[0]:.3f} to {largest[-1]:.3f}, within {gap:.0e} of the optimum."
    )


if __name__ == "__main__":
    main()
