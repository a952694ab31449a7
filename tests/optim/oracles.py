"""The optimizers' equations in numpy, for one matrix x and a function that gives the gradient of step t at x."""

from collections.abc import Callable
from itertools import count

import numpy as np
from numpy.linalg import norm

Array = np.ndarray
Gradient = Callable[[Array, int], Array]
STEPS = 24


def adabelief(x: Array, gradient: Gradient, lr: float, eps: float, weight_decay: float) -> Array:
    m = s = 0 * x
    for t in range(1, STEPS + 1):
        g = gradient(x, t)
        m = 0.9 * m + 0.1 * g
        s = 0.999 * s + 0.001 * (g - m) ** 2 + eps
        x = x - lr * weight_decay * x - lr * m / (1 - 0.9**t) / (np.sqrt(s / (1 - 0.999**t)) + eps)
    return x


def diffgrad(x: Array, gradient: Gradient, lr: float, eps: float, weight_decay: float) -> Array:
    m = v = g = 0 * x
    for t in range(1, STEPS + 1):
        before, g = g, gradient(x, t) + weight_decay * x
        m, v = 0.9 * m + 0.1 * g, 0.999 * v + 0.001 * g**2
        x = x - lr * np.sqrt(1 - 0.999**t) / (1 - 0.9**t) * m / (1 + np.exp(-abs(before - g))) / (np.sqrt(v) + eps)
    return x


def adagrad_norm(x: Array, gradient: Gradient, lr: float, weight_decay: float) -> Array:
    total = 0.01
    for t in range(1, STEPS + 1):
        g = gradient(x, t) + weight_decay * x
        total += (g**2).sum()
        x = x - lr * g / np.sqrt(total)
    return x


def mfac(
    x: Array, gradient: Gradient, lr: float, history: int, damping: float, momentum: float, weight_decay: float
) -> Array:
    seen, u = [], 0 * x
    for t in range(1, STEPS + 1):
        seen.insert(0, (gradient(x, t) + weight_decay * x).ravel())
        fisher = damping * np.eye(x.size) + sum(np.outer(g, g) / history for g in seen[:history])
        u = momentum * u + (1 - momentum) * np.linalg.solve(fisher, seen[0]).reshape(x.shape)
        x = x - lr * u
    return x


def lookahead(x: Array, gradient: Gradient, k: list[int], alpha: list[float], inner_momentum: str) -> Array:
    """Around SGD with lr 0.1 and momentum 0.9."""
    steps = count(1)

    def advance(layer: int, x: Array, m: Array) -> tuple[Array, Array]:
        if layer < 0:
            m = 0.9 * m + gradient(x, next(steps))
            return x - 0.1 * m, m
        y, n = x, m
        for _ in range(k[layer]):
            y, n = advance(layer - 1, y, n)
        a = alpha[layer]
        return x + a * (y - x), {"keep": n, "reset": 0 * n, "pullback": m + a * (n - m)}[inner_momentum]

    m = 0 * x
    for _ in range(STEPS // np.prod(k)):
        x, m = advance(len(k) - 1, x, m)
    return x


def rotational(kind: str, x: Array, gradient: Gradient, lr: float, weight_decay: float, center: bool) -> Array:
    factor = {"sgd": 1 / 1.9, "adamw": 0.1 / 1.9, "lion": np.pi / 2 * (0.01 + 0.81 * 0.01 / 1.99)}[kind]
    angle, radii, squares = np.sqrt(2 * lr * weight_decay * factor), norm(x, axis=1), np.zeros(len(x))
    x, m, v = x.copy(), 0 * x, 0 * x
    for t in range(1, STEPS + 1):
        g = gradient(x, t)
        if kind == "sgd":
            direction = m = 0.9 * m + g
        elif kind == "adamw":
            m, v = 0.9 * m + 0.1 * g, 0.999 * v + 0.001 * g**2
            direction = m / (1 - 0.9**t) / (np.sqrt(v / (1 - 0.999**t)) + 1e-8)
        else:
            direction, m = np.sign(0.9 * m + 0.1 * g), 0.99 * m + 0.01 * g
        for i, (p, u) in enumerate(zip(x, direction, strict=True)):
            if center and t == 1:
                p = (p - p.mean()) * radii[i] / norm(p - p.mean())
            u = u - center * u.mean()
            u = u - p * (u @ p) / (p @ p)
            squares[i] = 0.9 * squares[i] + 0.1 * u @ u
            p = p - angle * radii[i] * u / (np.sqrt(squares[i] / (1 - 0.9**t)) + 1e-8)
            x[i] = p * radii[i] / norm(p)
    return x


def frugal(x: Array, gradient: Gradient, project: Callable[[Array, int], Array]) -> Array:
    """With lr 0.1, weight decay 0.2, sign_scale 0.3, and every 5 steps a new P = project(g, t) for flat gradients."""
    for t in range(1, STEPS + 1):
        g, age = gradient(x, t).ravel(), (t - 1) % 5 + 1
        if age == 1:
            P, m, v = project(g.reshape(x.shape), t), 0.0, 0.0
        m, v = 0.9 * m + 0.1 * P @ g, 0.999 * v + 0.001 * (P @ g) ** 2
        adam = m / (1 - 0.9**age) / (np.sqrt(v / (1 - 0.999**age)) + 1e-8)
        x = x - 0.1 * (0.2 * x + (P.T @ adam + 0.3 * np.sign(g - P.T @ P @ g)).reshape(x.shape))
    return x
