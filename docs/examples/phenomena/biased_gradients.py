"""Biased gradients leave an error that no learning rate removes.

Paper: Ajalloeian and Stich 2020, On the Convergence of SGD with Biased Gradients, arXiv:2008.00051.

If |bias|^2 <= m |gradient|^2 + zeta^2, then m slows SGD by the factor 1 - m, and zeta leaves an error. Forward
differences of width tau on a quadratic with the Hessian A have the bias (tau / 2) diag(A), so descent ends at the
optimum minus (tau / 2) A^-1 diag(A).

Covers: the constant bias of a method without derivatives. The compressor `top-k` is the paper's example for m.
Our form: D-SGD on quadratics with one Hessian and different minima.
Checked against: nothing yet.
Run: python biased_gradients.py
"""

from functools import partial

import torch

import decentral

SIZE, WIDTH, RATES = 5, 0.1, (0.05, 0.2, 0.5)


async def descend(peer, rate, mixes):
    """Return this node's last x, its minimum, and the Hessian."""
    basis = torch.linalg.qr(torch.randn(SIZE, SIZE, generator=peer.generator("A", common=True))).Q
    A, center, x = basis * torch.linspace(1, 2, SIZE) @ basis.T, torch.randn(SIZE), torch.zeros(SIZE)

    def loss(points):
        return ((points - center) @ A * (points - center)).sum(-1) / 2

    for _ in range(round(20 / rate)):
        x = x - rate * (loss(x + WIDTH * torch.eye(SIZE)) - loss(x)) / WIDTH
        x = await peer.mix(x) if mixes else x
    return x, center, A


def measure_offset(graph, rate):
    """Return the averaged model minus the optimum, and the Hessian. Without a graph, nodes train alone."""
    run = decentral.run_program(partial(descend, rate=rate, mixes=bool(graph)), graph or "ring", nodes=4)
    x, centers, A = map(torch.stack, zip(*run.results, strict=True))
    return (x - centers).mean(0), A[0]


def main():
    torch.set_default_dtype(torch.float64)
    print(f"{'error at lr':18}", *(f"{rate:7}" for rate in RATES))
    for name, graph in {"alone": None, "ring": "ring", "all-reduce": "complete"}.items():
        print(f"{name:18}", *(f"{measure_offset(graph, rate)[0].norm():7.4f}" for rate in RATES))
    (offset, A), (other, _) = measure_offset("ring", RATES[0]), measure_offset("ring", RATES[-1])
    predicted = WIDTH / 2 * torch.linalg.solve(A, A.diag()).norm()
    print(
        f"The error is {offset.norm():.4f} at learning rate 0.05 and {other.norm():.4f} at 0.5; "
        f"the formula predicts {predicted:.4f}."
    )


if __name__ == "__main__":
    main()
