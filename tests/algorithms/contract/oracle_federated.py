"""Methods with a server in numpy, from their equations: each yields the server's model after every job."""

from collections.abc import Iterator
from dataclasses import dataclass, field

import numpy as np
from scipy.optimize import minimize

from tests.algorithms.contract.oracle import Matrix
from tests.algorithms.contract.problems import Quadratics


@dataclass
class Setting:
    """Clients with weight decay; `jobs` has the clients and the learning rate of each job."""

    problem: Quadratics
    jobs: list[tuple[list[int], float]]
    K: int
    decay: float
    samples: Matrix
    taken: Matrix = field(init=False)

    def __post_init__(self) -> None:
        self.n, self.taken = self.problem.nodes, np.zeros(self.problem.nodes, dtype=int)

    def full(self, S: list[int], Y: Matrix) -> Matrix:
        """Gradients of some clients, without weight decay."""
        return np.einsum("nij,nj->ni", self.problem.A[S], Y - self.problem.b[S])

    def noise(self, S: list[int]) -> Matrix:
        """What their next minibatches add."""
        self.taken[S] += 1
        return self.problem.noise[self.taken[S] - 1, S]

    def descend(self, S: list[int], Y: Matrix, lr: float) -> Matrix:
        for _ in range(self.K):
            Y = Y - lr * (self.full(S, Y) + self.noise(S) + self.decay * Y)
        return Y

    def weighted(self, S: list[int], Y: Matrix) -> Matrix:
        return np.average(Y, axis=0, weights=self.samples[S])


def fedavg(s: Setting, x: Matrix, server_lr: float) -> Iterator[Matrix]:
    for S, lr in s.jobs:
        yield (x := x + server_lr * (s.weighted(S, s.descend(S, x, lr)) - x))


def scaffold(s: Setting, x: Matrix, server_lr: float, variate: str) -> Iterator[Matrix]:
    C = np.zeros((s.n, len(x)))
    for S, lr in s.jobs:
        Y, c, decayed = x, C.mean(0), 0
        for _ in range(s.K):
            decayed = decayed + s.decay * Y / s.K
            Y = Y - lr * (s.full(S, Y) + s.noise(S) + s.decay * Y - C[S] + c)
        C[S] = s.full(S, x) if variate == "full" else C[S] - c + (x - Y) / (s.K * lr) - decayed
        yield (x := x + server_lr * (Y.mean(0) - x))


def mime(s: Setting, x: Matrix, server_lr: float, base: str, momentum: float, lite: bool = False) -> Iterator[Matrix]:
    m = v = 0 * x
    for t, (S, lr) in enumerate(s.jobs, start=1):
        Y, c = x, s.weighted(S, s.full(S, x)) + s.decay * x
        for noise in (s.noise(S) for _ in range(s.K)):
            G = s.full(S, Y) + noise + s.decay * Y + (0 if lite else c - s.full(S, x) - noise - s.decay * x)
            scale = (1 - momentum**t) * (np.sqrt((0.99 * v + 0.01 * G**2) / (1 - 0.99**t)) + 1e-3)
            Y = Y - lr * ((1 - momentum) * G + momentum * m) / (scale if base == "adam" else 1)
        m, v = (1 - momentum) * c + momentum * m, 0.01 * c**2 + 0.99 * v
        yield (x := x + server_lr * (s.weighted(S, Y) - x))


def fedspeed(s: Setting, x: Matrix, server_lr: float, rho: float, alpha: float, proximal: float) -> Iterator[Matrix]:
    H = np.zeros((s.n, len(x)))
    for S, lr in s.jobs:
        Y = x
        for noise in (s.noise(S) for _ in range(s.K)):
            G = s.full(S, Y) + noise
            second = s.full(S, Y + rho * G / np.linalg.norm(G, axis=1, keepdims=True)) + noise
            Y = Y - lr * ((1 - alpha) * G + alpha * second + proximal * (Y - x + H[S]) + s.decay * Y)
        H[S] += Y - x
        yield (x := x + server_lr * (Y.mean(0) + H.mean(0) - x))


def shortest(U: Matrix) -> Matrix:
    """The point of least norm in the convex hull of the rows."""
    simplex = {"bounds": [(0, 1)] * len(U), "constraints": {"type": "eq", "fun": lambda w: w.sum() - 1}}
    start = np.full(len(U), 1 / len(U))
    used = U[minimize(lambda w: w @ U @ U.T @ w, start, tol=1e-14, **simplex).x > 1e-6]
    w = np.linalg.solve(used @ used.T, np.ones(len(used)))
    return w @ used / w.sum()


def fedaware(
    s: Setting, x: Matrix, server_lr: float, alpha: float, project: bool, scheduled: bool = True
) -> Iterator[Matrix]:
    M = np.zeros((s.n, len(x)))
    for S, lr in s.jobs:
        G = x - s.descend(S, x, lr)
        M[S] = (1 - alpha) * M[S] + alpha * G
        d = shortest(np.array([m / np.linalg.norm(m) for m in M if m.any()]))
        length = lr / s.jobs[0][1] if scheduled else 1
        yield (x := x - server_lr * d * (G.mean(0) @ d / (d @ d) if project else length))


def fedga(s: Setting, x: Matrix, server_lr: float, displacement: float) -> Iterator[Matrix]:
    for S, lr in s.jobs:
        G, beta = s.full(S, x), displacement * lr / s.jobs[0][1]
        yield (x := x + server_lr * (s.descend(S, x - beta * (G.mean(0) - G), lr).mean(0) - x))
