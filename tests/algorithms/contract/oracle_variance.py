"""What the methods that reduce the variance of gradients must compute, as `oracle`.

`grad` of several stacked points (k, n, d) uses one minibatch for all; `grad(X, full=True)` uses all samples.
"""

from typing import Any

import numpy as np

from decentral.seeding import build_turn_generator
from tests.algorithms.contract.oracle import Equations, Matrix, Sgd
from tests.algorithms.contract.oracle_compressed import Coded


def gt_hsgd(beta: float, batches: int = 1) -> Equations:
    """V+ = beta g(X+) + (1 - beta) (V + g(X+) - g(X)), Y+ = W (Y + V+ - V), X+ = W (X - lr Y)."""

    def equations(X: Matrix, W: Matrix, grad: Any, sgd: Sgd, rounds: int, every: int = 1) -> Matrix:
        V = np.mean([grad(X) for _ in range(batches)], axis=0)
        Y = W @ V
        for _ in range(rounds):
            X, X_old = W @ (X - sgd.step(Y, at=X)), X
            G, G_old = grad(np.stack([X, X_old]))
            V, V_old = beta * G + (1 - beta) * (V + G - G_old), V
            Y = W @ (Y + V - V_old)
        return X

    return equations


def lead_lsvrg(C: Coded, gamma: float, alpha: float, p: float) -> Equations:
    """G = g(X) - g(A) + F'(A) in the primal-dual iteration with the shift H."""

    def equations(X: Matrix, W: Matrix, grad: Any, sgd: Sgd, rounds: int, every: int = 1) -> Matrix:
        A, H, D = X, X, np.zeros_like(X)
        for k in range(rounds):
            A = X if build_turn_generator(0, k, "anchor").random() < p else A
            here, there = grad(np.stack([X, A]))
            G, lr = here - there + grad(A, full=True) + sgd.weight_decay * X, sgd.rate(k)
            Y = H + C(X - lr * (G + D) - H, k, 0)
            H, D = H + alpha * (Y - H), D + gamma / (2 * lr) * (Y - W @ Y)
            X = X - lr * (G + D)
        return X

    return equations
