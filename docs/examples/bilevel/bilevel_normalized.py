"""Bilevel optimization by normalized momentum (BO-REP).

Paper: Hao, Gong and Liu 2024, Bilevel Optimization under Unbounded Smoothness, arXiv:2401.09587.

Each node has its own y, which minimizes g = y'Ay / 2 - y'Bx; x minimizes the mean of f = |y - c|^2 / 2 + 0.05 |x|^2.
Subscripts are derivatives. y takes 3 steps in every second round only. In every round:

    z -= nu (g_yy z - f_y)        m <- beta m + (1 - beta) (f_x - g_xy z)        x -= eta m / |m|

Covers: what the authors' code does; not the paper's first refinement of y, nor the ball around its steps.
Our form: nodes normalize the tracked mean of m, and mix x. If each node normalizes its own m, training stalls.
Checked against: authors' code (MingruiLiu-ML-Lab/Bilevel-Optimization-under-Unbounded-Smoothness).
Run: python bilevel_normalized.py
"""

from functools import partial

import torch
from torch.nn.functional import normalize

import decentral

SIZE, INNER_RATE, NU, BETA = 5, 0.3, 0.3, 0.9


def draw_problem():
    """Return the diagonal of A, then B and c."""
    return 1 + torch.rand(SIZE), torch.eye(SIZE) + 0.1 * torch.randn(SIZE, SIZE), torch.randn(SIZE)


def compute_exact_gradient(x, A, B, c):
    return 0.1 * x + B.T @ ((B @ x / A - c) / A)


async def minimize(peer, tracks=True, rounds=3000):
    """Return the norm of the exact gradient at the end, when the learning rate has fallen 400-fold."""
    (A, B, c), (x, y, z, m) = draw_problem(), torch.zeros(4, SIZE)
    for t in range(rounds):
        for _ in range(3 if t % 2 == 0 else 0):
            y = y - INNER_RATE * (A * y - B @ x)
        z = z - NU * (A * z - (y - c))
        m = BETA * m + (1 - BETA) * (0.1 * x + B.T @ z)
        direction = await peer.track(m, "m") if tracks else m
        x = await peer.mix(x - 0.05 * 400 ** (-t / rounds) * normalize(direction, dim=0))
    return (await peer.agree(compute_exact_gradient(x, A, B, c))).norm()


def main():
    torch.set_default_dtype(torch.float64)
    runs = (decentral.run_program(partial(minimize, tracks=tracks), "ring", nodes=4) for tracks in (True, False))
    print("The final gradient norm is {:.0e} with tracking, and {:.2f} without.".format(*(r.results[0] for r in runs)))


if __name__ == "__main__":
    main()
