"""Global minimization by particles, without derivatives.

Paper: Riedl, Klock, Geldhauser and Fornasier 2023, Gradient is All You Need?, arXiv:2306.09778.

v is the mean of all particles with the weights softmax(-alpha f). Each particle moves by
-dt (x - v) + sigma sqrt(dt) |x - v| xi, by coordinate, where xi is standard normal.

Covers: consensus-based optimization with anisotropic noise; not its analysis as a relaxed gradient descent.
Our form: a node sends the v of its own particles and l = logsumexp(-alpha f), and weights the v that it knows by
softmax(log w_ij + l_j).
Checked against: authors' code (KonstantinRiedl/CBOGlobalConvergenceAnalysis).
Run: python particles.py
"""

import torch

import decentral

SIZE, PARTICLES, ALPHA, DT, SIGMA, STEPS = 4, 25, 30, 0.05, 1.3, 1000


def rastrigin(x):
    """A local minimum lies near every integer point, and the global one at 1."""
    return ((x - 1).square() + 2.5 * (1 - torch.cos(2 * torch.pi * (x - 1)))).sum(-1)


async def find_consensus(peer, x):
    scores = -ALPHA * rastrigin(x)
    own = scores.softmax(0) @ x, scores.logsumexp(0)
    known = {peer.node: own, **await peer.exchange(own)}
    points, masses = map(torch.stack, zip(*known.values(), strict=True))
    weights = torch.tensor([peer.weights()[node] for node in known])
    return (weights.log() + masses).softmax(0) @ points


async def minimize(peer):
    x = 6 * torch.rand(PARTICLES, SIZE) - 3
    for _ in range(STEPS):
        v = await find_consensus(peer, x)
        x = x - DT * (x - v) + SIGMA * DT**0.5 * (x - v).abs() * torch.randn_like(x)
    return v


def main():
    torch.set_default_dtype(torch.float64)
    distances = (torch.stack(decentral.run_program(minimize, "ring", nodes=8).results) - 1).norm(dim=1)
    print(f"All 8 nodes end within {distances.max():.3f} of the global minimum; the nearest local one is 1 away.")


if __name__ == "__main__":
    main()
