"""The largest learning rate at which SGD stays at a minimum.

Paper: Wu and Su 2023, The Implicit Regularization of Dynamical Stability in SGD, arXiv:2305.17490.

SGD with single samples is stable only if tr H <= 2 / eta; gradient descent bounds only the largest eigenvalue. For
least squares with the inputs sqrt(d) e_k, H = I, and the second moments between the nodes of D-SGD follow

    C <- W ((1 - eta)^2 C + eta^2 (d - 1) diag C) W'

Covers: the condition of stability; not its bounds on generalization. Single runs can converge at larger learning rates.
Our form: the map above, checked by running D-SGD.
Checked against: nothing yet.
Run: python stability.py
"""

from functools import partial

import torch
from scipy.linalg import eigvals
from scipy.optimize import brentq

import decentral

SIZE, NODES, RUNS, RATE, STEPS = 20, 8, 5000, 0.2, 3


async def descend(peer, mixes):
    """Return this node's row of W, and its second moment after a few steps of many runs."""
    x, row = torch.ones(RUNS, SIZE), torch.eye(NODES)[peer.node]
    for _ in range(STEPS):
        x[torch.arange(RUNS), torch.randint(SIZE, (RUNS,))] *= 1 - RATE * SIZE
        x = await peer.mix(x) if mixes else x
    return await peer.mix(row) if mixes else row, x.square().mean()


def build_map(W, rate):
    """Return the matrix that takes the flattened C to the next."""
    return torch.kron(W, W) * ((1 - rate) ** 2 + rate**2 * (SIZE - 1) * torch.eye(NODES).flatten())


def measure(graph):
    """Return the largest stable learning rate, and the predicted and measured second moments. None means no gossip."""
    run = decentral.run_program(partial(descend, mixes=bool(graph)), graph or "ring", nodes=NODES)
    W, measured = map(torch.stack, zip(*run.results, strict=True))
    largest = brentq(lambda rate: abs(eigvals(build_map(W, rate).numpy())).max() - 1, 1e-3, 2)
    return largest, build_map(W, RATE).matrix_power(STEPS).sum(1)[0], measured.mean()


def main():
    torch.set_default_dtype(torch.float64)
    rows = {"alone": measure(None), "ring": measure("ring"), "all-reduce": measure("complete")}
    print(f"{'':12}   largest lr   second moment after {STEPS} steps at lr {RATE}: predicted, measured")
    for name, (largest, predicted, measured) in rows.items():
        print(f"{name:12} {largest:12.3f}   {predicted:.3f}, {measured:.3f}")
    rates = (row[0] for row in rows.values())
    print("Largest stable learning rate: {:.3f} alone, {:.3f} on a ring of 8, {:.3f} with all-reduce.".format(*rates))


if __name__ == "__main__":
    main()
