"""A linear solver that learns its relaxation parameter over a sequence of systems.

Paper: Khodak, Chow, Balcan and Talwalkar 2024, Learning to Relax, arXiv:2310.02246.

Successive over-relaxation is x <- x + (D / omega + L)^-1 (b - A x), with D the diagonal of A and L the part below it.
For system t, the bandit Tsallis-INF draws omega from a grid with p_a = t / (K_a / scale - z)^2, where z makes the sum
1. The drawn K_a grows by cost / p_a; the cost is the number of sweeps minus one, and scale is its mean so far.

Covers: the bandit without context, for one matrix and changing right-hand sides.
Our form: A is the ring's Laplacian plus 0.05 I, with one unknown per node; even and odd nodes take turns. All nodes
draw the same omega, and gather their residuals every 20 sweeps, so that they stop together.
Checked against: authors' code (mkhodak/learning-to-relax).
Run: python relaxation.py
"""

import torch
from scipy.optimize import brentq

import decentral

NODES, DIAGONAL, GRID, SYSTEMS, TOLERANCE, BETWEEN_CHECKS = 16, 2.05, (1, 1.2, 1.4, 1.65, 1.9), 60, 1e-6, 20


async def sweep(peer, x, b, omega):
    """Return this node's next x, and its residual before the sweep."""
    residuals = []
    for parity in (0, 1):
        residuals.append(b - DIAGONAL * x + sum((await peer.exchange(x)).values()))
        if peer.node % 2 == parity:
            x = x + omega * residuals[-1] / DIAGONAL
    return x, residuals[0]


async def count_sweeps(peer, b, omega):
    """Solve a system; return the number of sweeps until its residual is within the tolerance."""
    x, norms = torch.zeros(()), torch.zeros(0)
    while not (norms < TOLERANCE * norms[:1]).any():
        residuals = torch.zeros(BETWEEN_CHECKS)
        for index in range(BETWEEN_CHECKS):
            x, residuals[index] = await sweep(peer, x, b, omega)
        norms = torch.cat([norms, torch.stack(await peer.gather(residuals)).norm(dim=0)])
    return (norms < TOLERANCE * norms[0]).nonzero()[0].item()


def compute_probabilities(losses, t):
    above = losses - losses.min()
    distance = brentq(lambda d: (t / (above + d) ** 2).sum().item() - 1, 0.5, 2 * (t * len(losses)) ** 0.5)
    return t / (above + distance) ** 2


async def learn(peer):
    """Return the number of sweeps for each system, and the number for each omega on one more system."""
    common, losses, costs = peer.generator("omega", common=True), torch.zeros(len(GRID)), []
    for t in range(1, SYSTEMS + 1):
        p = compute_probabilities(losses * len(costs) / (sum(costs) or 1), t)
        arm = torch.multinomial(p, 1, generator=common).item()
        costs.append(await count_sweeps(peer, torch.randn(()), GRID[arm]) - 1)
        losses[arm] += costs[-1] / p[arm]
    b = torch.randn(())
    return torch.tensor(costs) + 1.0, [await count_sweeps(peer, b, omega) for omega in GRID]


def main():
    torch.set_default_dtype(torch.float64)
    sweeps, fixed = decentral.run_program(learn, "ring", nodes=NODES).results[0]
    print(
        f"The last 30 of {SYSTEMS} systems take {sweeps[-30:].mean():.0f} sweeps each; the best omega takes "
        f"{min(fixed)}, and omega = 1 takes {fixed[0]}."
    )


if __name__ == "__main__":
    main()
