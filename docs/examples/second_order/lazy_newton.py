"""Cubic Newton steps that reuse a Hessian.

Paper: Doikov, Chayti and Jaggi 2023, Second-order Optimization with Lazy Hessians, arXiv:2212.00781.

The step s minimizes g.s + s'Hs / 2 + M |s|^3 / 6. The gradient g is fresh; H and its eigenvectors are recomputed every
m steps, and M grows in proportion to m. The length r = |s| solves r = |(H + M r / 2 I)^-1 g|.

Covers: the cubic method, on a convex loss; not the variant with gradient regularization or the search for M.
Our form: nodes agree on g in each step and on H every m steps. For m = d both cost the same bytes.
Checked against: nothing yet.
Run: python lazy_newton.py
"""

from functools import partial

import torch
from scipy.optimize import brentq
from torch.nn.functional import softplus

import decentral

SIZE, SAMPLES, RIDGE, TOLERANCE = 10, 100, 0.01, 1e-8


def draw_loss(peer):
    """Return this node's logistic regression loss."""
    truth, inputs = torch.randn(SIZE, generator=peer.generator("truth", common=True)), torch.randn(SAMPLES, SIZE)
    signed = inputs * (inputs @ truth + torch.randn(SAMPLES)).sign()[:, None]
    return lambda x: softplus(-signed @ x).mean() + RIDGE * x.dot(x) / 2


def solve_cubic(gradient, eigenvalues, eigenvectors, M):
    rotated = eigenvectors.T @ gradient
    longest = 2 * (rotated / eigenvalues).norm().item() + 1e-300
    length = brentq(lambda r: (rotated / (eigenvalues + M * r / 2)).norm().item() - r, 0, longest)
    return -eigenvectors @ (rotated / (eigenvalues + M * length / 2))


async def minimize(peer, m):
    """Return the numbers of steps and of Hessians until the gradient is below the tolerance."""
    loss, x = draw_loss(peer), torch.zeros(SIZE)
    for step in range(100):
        gradient = await peer.agree(torch.func.grad(loss)(x))
        if max(await peer.gather(gradient.norm())) < TOLERANCE:  # the last bits of `agree` differ by node
            return step, -(-step // m)
        if step % m == 0:
            spectrum = torch.linalg.eigh(await peer.agree(torch.autograd.functional.hessian(loss, x)))
        x += solve_cubic(gradient, *spectrum, M=0.1 * m)
    raise RuntimeError("no convergence")


def main():
    torch.set_default_dtype(torch.float64)
    lazy, fresh = (decentral.run_program(partial(minimize, m=m), "ring", nodes=4).results[0] for m in (SIZE, 1))
    print(
        f"A gradient norm of 1e-8 takes {lazy[1]} Hessians and {lazy[0]} steps for m = 10, "
        f"and {fresh[1]} of each for m = 1."
    )


if __name__ == "__main__":
    main()
