"""The equations of distillation in numpy, for softmax regression; a model is `(classes, features + 1)`."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from scipy.special import entr, rel_entr, softmax

from decentral.experiment.tasks.task import Task
from decentral.seeding import build_turn_generator

Array = Any


def to_features(inputs: Any) -> Array:
    return np.c_[inputs.flatten(1).numpy(), np.ones(len(inputs))]


def to_matrix(module: Any) -> Array:
    layer = module[1]
    return np.c_[layer.weight.detach().numpy(), np.zeros(10) if layer.bias is None else layer.bias.detach().numpy()]


class Problem:
    """A task's samples and minibatches; the last column of a model without bias stays 0."""

    def __init__(self, task: Task, lr: float) -> None:
        self.nodes, self.lr, self.seed = range(len(task.shards)), lr, task.seed
        modules: list[Any] = [task.for_node(i).initial_model for i in self.nodes]
        self.start = np.stack([to_matrix(module) for module in modules])
        self.has_bias = np.array([module[1].bias is not None for module in modules])
        self.sizes = np.array([len(shard) for shard in task.shards])
        self.U, self._batches = to_features(task.unlabeled), [task.build_batches(i) for i in self.nodes]

    def _differentiate(self, i: int, x: Array, A: Array, targets: Array, T: float = 1.0) -> Array:
        gradient = (softmax(A @ x.T / T, -1) - targets).T @ A / len(A) / T
        gradient[:, -1] *= self.has_bias[i]
        return gradient

    def own_gradients(self, X: Array) -> Array:
        drawn = enumerate(batches.next() for batches in self._batches)
        return np.stack([self._differentiate(i, X[i], to_features(A), np.eye(10)[y.numpy()]) for i, (A, y) in drawn])

    def taught_gradient(self, i: int, x: Array, targets: Array, turn: int, size: int, T: float = 1.0) -> Array:
        random = build_turn_generator(self.seed, turn, "unlabeled batch")
        chosen = random.choice(len(self.U), min(size, len(self.U)), replace=False)
        return self._differentiate(i, x, self.U[chosen], targets[chosen], T)


def alone(p: Problem, rounds: int) -> Array:
    X = p.start
    for _ in range(rounds):
        X = X - p.lr * p.own_gradients(X)
    return X


def trust_distillation(p: Problem, rounds: int, o: Any, heard: Callable[[int], Sequence[Sequence[bool]]]) -> Array:
    X, S, psi = p.start, np.zeros((len(p.nodes),) * 2), None
    exchanges = range(o.warmup + o.every - 1, rounds, o.every)
    for t in range(rounds):
        D = 0 if psi is None else np.stack([p.taught_gradient(i, X[i], psi[i], t, o.batch_size) for i in p.nodes])
        X = X - p.lr * (p.own_gradients(X) + o.strength * D)
        if t in exchanges:
            P, A = softmax(np.einsum("uf,icf->iuc", p.U, X), -1), np.array(heard(exchanges.index(t)))
            N = P / np.linalg.norm(P, axis=-1, keepdims=True)
            new = A * np.einsum("iuc,juc,iu->ij", N, N, 1 / (1 + entr(P).sum(-1)))
            S = {"dynamic": new, "static": np.where(S > 0, S, new), "uniform": A}[o.trust]
            psi = np.einsum("ij,juc->iuc", A * S / (A * S).sum(1, keepdims=True), P)
    return X


def feddf(p: Problem, rounds: int, o: Any) -> Array:
    X, W = p.start, np.equal.outer(p.has_bias, p.has_bias) * p.sizes
    for t in range(rounds):
        X = X - p.lr * p.own_gradients(X)
        if (t + 1) % o.every == 0:
            Z = np.einsum("uf,icf->iuc", p.U, X) / o.temperature
            q = softmax(Z.mean(0), -1) if o.ensemble == "logits" else softmax(Z, -1).mean(0)
            Y = np.einsum("ij,jcf->icf", W / W.sum(1, keepdims=True), X)
            X = np.stack([_teach(p, i, Y[i], q, t // o.every * o.steps, o) for i in p.nodes])
    return X


def _teach(p: Problem, i: int, start: Array, q: Array, turn: int, o: Any) -> Array:
    y, m, v = start, 0, 0
    for k in range(o.steps):
        g = p.taught_gradient(i, y, q, turn + k, o.batch_size, o.temperature)
        g *= min(1, 5 / np.linalg.norm(g))
        m, v, lr = 0.9 * m + 0.1 * g, 0.999 * v + 0.001 * g**2, o.lr * np.cos(np.pi * k / o.steps / 2) ** 2
        y = y - lr * m / (1 - 0.9 ** (k + 1)) / (np.sqrt(v / (1 - 0.999 ** (k + 1))) + 1e-8)
    return min(start, y, key=lambda x: rel_entr(q, softmax(p.U @ x.T / o.temperature, -1)).sum())
