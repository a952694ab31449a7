"""Oracles of the centralized compressed methods, from the equations of their papers.

As in `oracle`: X is (n, d) with one row per node, here all equal, and `grad(X)` is asked once in every round. What a
compressor makes of each row comes from the plain NumPy references of the compressors' own battery.
"""

from collections.abc import Callable, Collection
from typing import Any

import numpy as np
import torch

from decentral.compression import RandomKey, Space, build_compressor
from decentral.interface.peer import Layout
from decentral.seeding import build_generator, derive_seed
from tests.algorithms.contract.oracle import Equations, Gradients, Matrix, Sgd
from tests.compression.reference import decoded

Compress = Callable[[Matrix, int], Matrix]
"""C(V, k): of each node's row, with the draws of round k."""


def coded(named: Any, purpose: str = "") -> Compress:
    """As the compressor of that name does at a node, under seed 0; of a second one in a round, with its purpose."""
    seed = derive_seed(0, 0, purpose) if purpose else 0

    def compress(V: Matrix, k: int) -> Matrix:
        compressor = build_compressor(named, Space(V.shape[1], torch.float64))
        return np.stack([decoded(compressor, row, RandomKey(seed, k, node)) for node, row in enumerate(V)])

    return compress


def ef14(C: Compress) -> Equations:
    """P = E + lr G, E+ = P - C(P), x+ = x - mean C(P)."""

    def equations(X: Matrix, W: Matrix, grad: Gradients, sgd: Sgd, rounds: int, every: int = 1) -> Matrix:
        E = np.zeros_like(X)
        for k in range(rounds):
            P = E + sgd.step(grad(X), at=X)
            M = C(P, k)
            E, X = P - M, X - M.mean(axis=0)
        return X

    return equations


def powersgd(layout: Layout, factored: Collection[str], period: int = 1) -> Equations:
    """Of rank 1. It is linear, so one error E and the mean gradient stand for the nodes' own."""

    def equations(X: Matrix, W: Matrix, grad: Gradients, sgd: Sgd, rounds: int, every: int = 1) -> Matrix:
        E, random = np.zeros(X.shape[1]), build_generator(0, -1, f"powersgd {period - 1}")
        matrices = [block for block in layout if block.name in factored]
        Q = {block.name: random.standard_normal(int(np.prod(block.shape[1:]))) for block in matrices}
        for k in range(rounds):
            E = E + grad(X).mean(axis=0) / period
            if (k + 1) % period:
                continue
            G = E.copy()
            for block in matrices:
                place = slice(block.start, block.start + int(np.prod(block.shape)))
                M = E[place].reshape(block.shape[0], -1)
                P = M @ Q[block.name] / np.linalg.norm(M @ Q[block.name])
                Q[block.name] = M.T @ P
                G[place] = np.outer(P, Q[block.name]).reshape(-1)
            E, X = E - G, X - sgd.step(np.tile(G, (len(X), 1)), at=X)
        return X

    return equations


def ef21_sgdm(C: Compress, beta: float = 0.0, double: bool = False) -> Equations:
    """g_i = C(v_i), v_i the first gradient; then x+ = x - lr mean g_i, then g_i+ = g_i + C(v_i+ - g_i)."""

    def equations(X: Matrix, W: Matrix, grad: Gradients, sgd: Sgd, rounds: int, every: int = 1) -> Matrix:
        V = U = grad(X)
        G = C(V, 0)
        for k in range(1, rounds + 1):
            X = X - sgd.step(np.broadcast_to(G.mean(axis=0), G.shape), at=X)
            if k == rounds:
                break
            V = beta * V + (1 - beta) * grad(X)
            U = beta * U + (1 - beta) * V if double else V
            G = G + C(U - G, k)
        return X

    return equations


def econtrol(C: Compress, kappa: float, by_peak_rate: bool = True) -> Equations:
    """As in the paper, with E in units of gradients: what is still to be applied, divided by the present rate."""

    def equations(X: Matrix, W: Matrix, grad: Gradients, sgd: Sgd, rounds: int, every: int = 1) -> Matrix:
        E = H = np.zeros_like(X)
        for k in range(rounds):
            G, lr = grad(X) + sgd.weight_decay * X, sgd.rate(k)
            E = E * (sgd.rate(k - 1) / lr)
            weight = kappa * lr / max(map(sgd.rate, range(k + 1))) if by_peak_rate else kappa
            D = C(weight * E + G - H, k)
            E, H = E + G - H - D, H + D
            X = X - lr * H.mean(axis=0)
        return X

    return equations


def diana(Q: Compress, alpha: float) -> Equations:
    """D = Q(G - H), x+ = x - lr (mean H + mean D), H+ = H + alpha D; alpha = 0 is D-QSGD."""

    def equations(X: Matrix, W: Matrix, grad: Gradients, sgd: Sgd, rounds: int, every: int = 1) -> Matrix:
        H = np.zeros_like(X)
        for k in range(rounds):
            D = Q(grad(X) - H, k)
            X = X - sgd.step(np.broadcast_to((H + D).mean(axis=0), X.shape), at=X)
            H = H + alpha * D
        return X

    return equations


def ec_sgd_diana(C: Compress, Q: Compress, alpha: float) -> Equations:
    """G = Ghat - H + mean H through EF14, and H+ = H + alpha Q(Ghat - H) with draws of its own."""

    def equations(X: Matrix, W: Matrix, grad: Gradients, sgd: Sgd, rounds: int, every: int = 1) -> Matrix:
        E = H = np.zeros_like(X)
        for k in range(rounds):
            Ghat = grad(X)
            P = E + sgd.step(Ghat - H + H.mean(axis=0), at=X)
            M = C(P, k)
            E, X = P - M, X - M.mean(axis=0)
            H = H + alpha * Q(Ghat - H, k)
        return X

    return equations
