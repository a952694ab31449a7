"""Cubic Newton steps on a cheap approximation of the loss.

Paper: Chayti, Doikov and Jaggi 2023, Unified Convergence Theory of Cubic Newton Methods, arXiv:2302.11962.

The step s minimizes g.s + s'Hs / 2 + M |s|^3 / 6. With a helper h for the loss f, and a snapshot z:

    g = h'(x) - h'(z) + f'(z) + (f''(z) - h''(z)) (x - z)        H = h''(x) - h''(z) + f''(z)

Covers: the helper framework with exact snapshots; not stochastic helpers.
Our form: h is the node's own loss. Every 5 steps nodes agree on z, f'(z) and f''(z); in between they send nothing.
Checked against: nothing yet.
Run: python auxiliary_newton.py
"""

import torch
from scipy.optimize import brentq
from torch.autograd.functional import hessian, jacobian
from torch.nn.functional import softplus

import decentral

SIZE, SAMPLES, RIDGE, LOCAL_STEPS, M = 10, 100, 0.01, 5, 0.1


def draw_loss(peer):
    """Return this node's logistic regression loss."""
    truth, inputs = torch.randn(SIZE, generator=peer.generator("truth", common=True)), torch.randn(SAMPLES, SIZE)
    signed = inputs * (inputs @ truth + torch.randn(SAMPLES)).sign()[:, None]
    return lambda x: softplus(-signed @ x).mean() + RIDGE * x.dot(x) / 2


def differentiate(function, x):
    return jacobian(function, x), hessian(function, x, vectorize=True)


def estimate(helper, x, z, of_helper, of_loss):
    """Return g and H at x, from the gradients and Hessians at z."""
    gradient, curvature = differentiate(helper, x)
    slope_gap, curvature_gap = of_loss[0] - of_helper[0], of_loss[1] - of_helper[1]
    return gradient + slope_gap + curvature_gap @ (x - z), curvature + curvature_gap


def solve_cubic(gradient, curvature):
    """The estimate of the Hessian may have negative eigenvalues, which bound the step's length from below."""
    eigenvalues, eigenvectors = torch.linalg.eigh(curvature)
    rotated, shortest = eigenvectors.T @ gradient, max(0, -2 * eigenvalues[0].item() / M * (1 + 1e-9))
    length = brentq(lambda r: (rotated / (eigenvalues + M * r / 2)).norm().item() - r, shortest, 1e6)
    return -eigenvectors @ (rotated / (eigenvalues + M * length / 2))


async def minimize(peer):
    helper, x = draw_loss(peer), torch.zeros(SIZE)
    for _ in range(6):
        x = z = await peer.agree(x)
        of_helper = differentiate(helper, z)
        of_loss = await peer.agree(of_helper)
        peer.record(gradient=of_loss[0].norm())
        for _ in range(LOCAL_STEPS):
            x = x + solve_cubic(*estimate(helper, x, z, of_helper, of_loss))


def main():
    torch.set_default_dtype(torch.float64)
    norms = decentral.run_program(minimize, "ring", nodes=4).records[0]["gradient"]
    print(f"Gradient norm at each snapshot: {', '.join(f'{norm:.0e}' for norm in norms)}.")


if __name__ == "__main__":
    main()
