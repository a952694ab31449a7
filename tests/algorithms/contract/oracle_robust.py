"""Aggregation rules and attacks from their equations: V is (m, d), what one node has; x is its own, w its weights."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.seeding import build_turn_generator
from tests.algorithms.contract.oracle import Gradients, Matrix, Sgd


def aggregate(rule: Mapping[str, Any], V: Matrix, x: Matrix, w: Matrix, random: np.random.Generator) -> Matrix:
    name, finite = rule["name"], np.isfinite(V).all(axis=1)
    if name == "mean":
        return w @ V
    V, w, f = V[finite], w[finite], rule.get("f", 1) - (~finite).sum()
    far = np.linalg.norm(V - x, axis=1)
    if name == "nearest-neighbors":
        return V[np.argsort(far)[: len(V) - f]].mean(axis=0)
    if name == "clipping":
        tau = rule.get("radius", np.sort(far)[::-1][f])
        return x + (w * np.minimum(1, tau / np.maximum(far, 1e-100))) @ (V - x)
    if (size := rule.get("bucket_size", 1)) > 1:
        V = np.array([B.mean(axis=0) for B in np.split(V[random.permutation(len(V))], range(size, len(V), size))])
    if "krum" in name:
        squares = ((V[:, None] - V) ** 2).sum(axis=2)
        scores = [np.sort(np.delete(squares[j], j))[: len(V) - f - 2].sum() for j in range(len(V))]
        return V[np.argsort(scores, kind="stable")[: 1 if name == "krum" else len(V) - f]].mean(axis=0)
    if name == "median":
        return np.asarray(np.median(V, axis=0))
    z = np.sort(V, axis=0)[f : len(V) - f].mean(axis=0)
    for _ in range(4 if name == "geometric-median" else 0):
        z = np.average(V, axis=0, weights=1 / np.maximum(np.linalg.norm(V - z, axis=1), 1e-12))
    return z


def lie(name: str, V: Matrix, x: Matrix, w: Matrix, bad: Any, random: np.random.Generator) -> Any:
    """The rows V[bad] as a node gets them, at the default strengths."""
    return {
        "sign-flip": -V[bad],
        "alie": V[~bad].mean(axis=0) - 1.5 * V[~bad].std(axis=0),
        "foe": -0.1 * V[~bad].mean(axis=0),
        "mimic": V[~bad][0],
        "dissensus": x - 1.5 * w[~bad] @ (V[~bad] - x) / w[bad].sum(),
        "noise": V[bad] + random.standard_normal(V[bad].shape),
        "nan": np.nan,
    }[name]


@dataclass
class RobustMixing:
    """Stands for W in the equations of a method that computes `W @ X` once in each round."""

    W: Matrix
    rule: Mapping[str, Any]
    attack: Mapping[str, Any]
    round: int = -1

    def __len__(self) -> int:
        return len(self.W)

    def __matmul__(self, X: Matrix) -> Matrix:
        self.round += 1
        return np.array([self._mix(i, X) for i in range(len(X))])

    def _mix(self, i: int, X: Matrix) -> Matrix:
        (near,) = self.W[i].nonzero()
        V, w, bad = X[near], self.W[i, near], np.isin(near, self.attack["nodes"])
        noise, order = (build_turn_generator(0, self.round, f"{what} at {i}, step 1") for what in ("noise", "buckets"))
        if bad.any() and i not in self.attack["nodes"]:
            V[bad] = lie(self.attack["name"], V, X[i], w, bad, noise)
        return aggregate(self.rule, V, X[i], w, order)


def monna(X: Matrix, nna: RobustMixing, grad: Gradients, sgd: Sgd, rounds: int, beta: float) -> Matrix:
    M = np.zeros_like(X)
    for k in range(rounds):
        M = beta * M + (1 - beta) * (grad(X) + sgd.weight_decay * X)
        X = nna @ (X - sgd.rate(k) * M)
    return X
