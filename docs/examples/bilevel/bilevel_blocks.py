"""Bilevel optimization that visits a few blocks per step (BSVRB).

Paper: Hu, Qiu, Guo, Zhang and Yang 2023, Blockwise Stochastic Variance-Reduced Methods for Multi-Block Bilevel
Optimization, arXiv:2305.18730.

Block i has its own y, which minimizes g = y'Ay / 2 - y'Bx; x minimizes the mean of f = |y - c|^2 / 2 + 0.05 |x|^2.
Subscripts are derivatives. For the drawn blocks, on one sample at the new and the old point:

    e <- (1 - alpha) e + alpha q_new + gamma (q_new - q_old)     s is e for q = g_y, and u is e for q = g_yy v - f_y
    z <- (1 - beta) (z - G_old) + G_new                          G is their mean of f_x - g_xy v

Then y -= tau s and v -= tau u for all blocks, with v kept in a ball, and x -= eta z.

Covers: the variant without inverse Hessians. Blocks that are not drawn are updated immediately, not lazily.
Our form: each node has 4 blocks and draws 2. Only x and the tracked z are sent.
Checked against: authors' code (quanqihu/BSVRB_ICML2023).
Run: python bilevel_blocks.py
"""

import torch

import decentral

SIZE, BLOCKS, ALPHA, BETA, TAU, ETA, RADIUS = 5, 4, 0.2, 0.1, 0.1, 0.03, 10


def differentiate(x, y, v, A, B, c):
    """Return the q of s, the q of u, and G, by block."""
    return torch.stack([A * y - B @ x, A * v - (y - c), 0.1 * x + torch.einsum("bij,bi->bj", B, v)])


async def minimize(peer, steps=1000, drawn=2, noise=0.1):
    A, c = 1 + torch.rand(BLOCKS, SIZE), torch.randn(BLOCKS, SIZE)
    B = torch.eye(SIZE) + 0.1 * torch.randn(BLOCKS, SIZE, SIZE)
    gamma = (BLOCKS - drawn) / (drawn * (1 - ALPHA)) + 1 - ALPHA
    x, (y, v) = torch.zeros(SIZE), torch.zeros(2, BLOCKS, SIZE)
    first = differentiate(x, y, v, A, B, c)
    estimates, z = first[:2], first[2].mean(0)
    for _ in range(steps):
        before = x, y, v
        x = await peer.mix(x - ETA * await peer.track(z, "z"))
        y, v = y - TAU * estimates[0], (v - TAU * estimates[1]).renorm(2, 0, RADIUS)
        blocks, sample = torch.randperm(BLOCKS)[:drawn], [each + noise * torch.randn_like(each) for each in (A, B, c)]
        new, old = (differentiate(*point, *sample)[:, blocks] for point in ((x, y, v), before))
        estimates[:, blocks] = (1 - ALPHA) * estimates[:, blocks] + ALPHA * new[:2] + gamma * (new[:2] - old[:2])
        z = (1 - BETA) * (z - old[2].mean(0)) + new[2].mean(0)
        truth = differentiate(x, y, v, A, B, c)
        error = max((estimates - truth[:2]).abs().max(), (z - truth[2].mean(0)).abs().max())
        best_y = B @ x / A
        peer.record(error=error, gradient=differentiate(x, best_y, (best_y - c) / A, A, B, c)[2].mean(0))


def main():
    torch.set_default_dtype(torch.float64)
    norms = decentral.run_program(minimize, "ring", nodes=4).stack("gradient").mean(0).norm(dim=1)
    print(
        f"With noise and half of the blocks per step, the gradient norm falls from {norms[0]:.2f} to {norms[-1]:.2f}."
    )


if __name__ == "__main__":
    main()
