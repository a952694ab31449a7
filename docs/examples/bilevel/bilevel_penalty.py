"""Bilevel optimization without second derivatives.

Paper: Kwon, Kwon, Wright and Nowak 2024, On Penalty Methods for Nonconvex Bilevel Optimization, arXiv:2309.01753.

Each node has its own y, which minimizes g = y'Ay / 2 - y'Bx; x minimizes the mean of f = |y - c|^2 / 2 + 0.05 |x|^2.
y descends on sigma f + g, z on g, and x along f_x(y) + (g_x(y) - g_x(z)) / sigma, whose error is of order sigma.

Covers: the penalty, for strongly convex g; not the proximal terms and projections for other g.
Our form: 10 local steps on y and z; then nodes track the direction of x, and mix x.
Checked against: nothing yet.
Run: python bilevel_penalty.py
"""

from functools import partial

import torch

import decentral

SIZE, INNER_RATE, RATE = 5, 0.5, 0.2


def draw_problem():
    """Return the diagonal of A, then B and c."""
    return 1 + torch.rand(SIZE), torch.eye(SIZE) + 0.1 * torch.randn(SIZE, SIZE), torch.randn(SIZE)


def compute_exact_gradient(x, A, B, c):
    return 0.1 * x + B.T @ ((B @ x / A - c) / A)


def estimate_gradient(x, y, z, problem, sigma, steps):
    """Return the direction of x, and the next y and z."""
    A, B, c = problem
    for _ in range(steps):
        y, z = y - INNER_RATE * (sigma * (y - c) + A * y - B @ x), z - INNER_RATE * (A * z - B @ x)
    return 0.1 * x - B.T @ (y - z) / sigma, y, z


async def minimize(peer, sigma):
    """Return the norm of the exact gradient at the end."""
    problem, (x, y, z) = draw_problem(), torch.zeros(3, SIZE)
    for _ in range(300):
        direction, y, z = estimate_gradient(x, y, z, problem, sigma, steps=10)
        x = await peer.mix(x - RATE * await peer.track(direction, "direction"))
    return (await peer.agree(compute_exact_gradient(x, *problem))).norm()


def main():
    torch.set_default_dtype(torch.float64)
    runs = (decentral.run_program(partial(minimize, sigma=sigma), "ring", nodes=4) for sigma in (0.02, 0.01))
    print("The final gradient norm is {:.1e} for sigma = 0.02, {:.1e} for 0.01.".format(*(r.results[0] for r in runs)))


if __name__ == "__main__":
    main()
