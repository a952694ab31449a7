"""The last iterate of SGD converges, without averaging over time.

Paper: Liu and Zhou 2024, Revisiting the Last-Iterate Convergence of Stochastic Gradient Methods, arXiv:2312.08531.

On convex Lipschitz losses the error after T steps is of order log(T) / sqrt(T), even on unbounded domains. A learning
rate that decays linearly, here 4 (1 - t / T) / sqrt(T), removes the logarithm.

Covers: the convergence rate in expectation, on losses |x - c_i| with noisy gradients, in 200 independent coordinates.
Our form: D-SGD; the error is that of the mean of the nodes' last iterates.
Checked against: nothing yet.
Run: python last_iterate.py
"""

from functools import partial

import torch

import decentral

CENTERS, COORDINATES, LENGTHS = (-0.3, 0.0, 0.0, 0.3), 200, (100, 400, 1600)


async def descend(peer, steps, mixes):
    x = torch.ones(COORDINATES)
    for t in range(steps):
        x = x - 4 * (1 - t / steps) / steps**0.5 * ((x - CENTERS[peer.node]).sign() + torch.randn(COORDINATES))
        x = await peer.mix(x) if mixes else x
    return x


def measure_scaled_error(graph, steps):
    """Return sqrt(T) times the error. Without a graph, nodes train alone."""
    run = decentral.run_program(partial(descend, steps=steps, mixes=bool(graph)), graph or "ring", nodes=len(CENTERS))
    centers = torch.tensor(CENTERS)[:, None]
    return steps**0.5 * ((torch.stack(run.results).mean(0) - centers).abs().mean() - centers.abs().mean())


def main():
    torch.set_default_dtype(torch.float64)
    print(f"{'T':12}", *(f"{steps:6}" for steps in LENGTHS))
    errors = {}
    for name, graph in {"alone": None, "ring": "ring", "all-reduce": "complete"}.items():
        errors[name] = [measure_scaled_error(graph, steps) for steps in LENGTHS]
        print(f"{name:12}", *(f"{error:6.3f}" for error in errors[name]))
    print(
        "On a ring, sqrt(T) times the error is {:.3f}, {:.3f}, {:.3f} for T = 100, 400, 1600.".format(*errors["ring"])
    )


if __name__ == "__main__":
    main()
