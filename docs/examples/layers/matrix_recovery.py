"""Recovery of a low-rank matrix from measurements with outliers.

Paper: Ma and Fattahi 2023, Global Convergence of Sub-gradient Method for Robust Matrix Recovery, arXiv:2202.08788.

Sub-gradient steps on the mean of |<A_k, UU'> - y_k|, with a geometrically decaying learning rate. They start from a
tiny U that has more columns than the rank of the true matrix.

Covers: symmetric Gaussian measurements and rank 1, from a random start instead of a spectral one.
Our form: D-SGD on a ring. All nodes start from the same U, since UU' fixes U only up to a rotation.
Checked against: nothing yet.
Run: python matrix_recovery.py
"""

import torch
from torch import nn
from torch.nn.functional import l1_loss, mse_loss

import decentral
from decentral.data.dataset import Data

SIZE, NODES, MEASUREMENTS = 10, 4, 100


class Factor(nn.Module):
    def __init__(self):
        super().__init__()
        self.U = nn.Parameter(1e-4 * torch.randn(SIZE, SIZE))

    def forward(self, A):
        return (A * (self.U @ self.U.T)).sum((1, 2))


def draw_truth():
    u = torch.randn(SIZE, generator=torch.Generator().manual_seed(1))
    return torch.outer(u, u) / u.dot(u)


def load(robust: bool) -> Data:
    """A fifth of the training measurements have noise of size 10."""
    generator, train = torch.Generator().manual_seed(0), NODES * MEASUREMENTS
    A = torch.randn(train + 100, SIZE, SIZE, generator=generator)
    A = (A + A.mT) / 2
    y = (A * draw_truth()).sum((1, 2))
    noise = 10 * torch.randn(train, generator=generator) * (torch.rand(train, generator=generator) < 0.2)
    return Data(A[:train], y[:train] + noise, A[train:], y[train:], l1_loss if robust else mse_loss, classes=None)


def recover(robust):
    """Return the error of UU'; the true matrix has norm 1."""
    optimizer = {"lr": 0.1 if robust else 0.02, "schedule": {"name": "step", "by": 0.99, "at": [*range(1, 600)]}}
    experiment = {"nodes": NODES, "rounds": 600, "batch_size": MEASUREMENTS, "algorithm": "dsgd", "topology": "ring"}
    run = decentral.simulate(experiment, model=Factor, data={"name": load, "robust": robust}, optimizer=optimizer)
    U = run.model("average").U.detach()
    return (U @ U.T - draw_truth()).norm().item()


def main():
    print(f"Error with 20% outliers: {recover(True):.0e} with the L1 loss, {recover(False):.1f} with least squares.")


if __name__ == "__main__":
    main()
