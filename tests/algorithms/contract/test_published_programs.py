"""Methods with the settings of published programs: the recursions of those programs, in numpy."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from decentral.algorithms.compressed.choco import Choco
from decentral.algorithms.gossip.quasi_global_adam import QuasiGlobalAdam
from decentral.compression import RandomKey
from decentral.interface.peer import Block, Layout
from tests.algorithms.contract.oracle import Gradients, Matrix
from tests.algorithms.contract.problems import LAYOUTS, Quadratics, dense, graph
from tests.algorithms.contract.runs import sgd, simulate
from tests.compression.reference import at_random, bits

ROUNDS, LR, LAYOUT = 10, 0.02, LAYOUTS["many blocks"]

Compress = Callable[[Matrix, RandomKey, int], Matrix]
"""Q of one parameter tensor, given the key of the message and the tensor's place in the model."""


def top_k(ratio: float) -> Compress:
    def compress(x: Matrix, key: RandomKey, begin: int) -> Matrix:
        kept = np.argsort(-np.abs(x), kind="stable")[: max(1, int(x.size * ratio))]
        return np.where(np.isin(np.arange(x.size), kept), x, 0.0)

    return compress


def qsgd(s: int, is_biased: bool) -> Compress:
    """With the stream of the message in place of the program's draws."""

    def compress(x: Matrix, key: RandomKey, begin: int) -> Matrix:
        norm, d = np.sqrt(np.sum(np.square(x))), x.size
        if not norm:
            return x
        level_float = s * np.abs(x) / norm
        uniform = (bits(key.node_stream, begin + np.arange(d)) >> 16) * 2.0**-16
        draws = np.where(x < 0, uniform, 1 - uniform)  # we round the signed level, and the program its magnitude
        level = np.floor(level_float) + (draws <= level_float - np.floor(level_float))
        scale = 1 / (min(d / s**2, np.sqrt(d) / s) + 1) if is_biased else 1.0
        return np.asarray(scale * np.sign(x) * norm * level / s)

    return compress


def random_k(k: int) -> Compress:
    """Each node's own draws, of the whole vector; here it is one tensor."""

    def compress(x: Matrix, key: RandomKey, begin: int) -> Matrix:
        return np.where(np.isin(np.arange(x.size), at_random(x.size, k, key.node_stream)), x, 0.0)

    return compress


def chocosgd(X: Matrix, W: Matrix, grad: Gradients, gamma: float, Q: Compress, layout: Layout) -> Matrix:
    """ChocoSGD's programs: the consensus step takes the old public copies, and each tensor is compressed by itself."""
    hat = X.copy()
    for k in range(ROUNDS):
        X = X - LR * grad(X) + gamma * (W @ hat - hat)
        for block in layout:
            begin, end = block.start, block.start + int(np.prod(block.shape))
            for node in range(len(X)):
                difference = X[node, begin:end] - hat[node, begin:end]
                hat[node, begin:end] += Q(difference, RandomKey(0, k + 1, node), begin)
    return X


@pytest.mark.parametrize(
    ("compression", "Q", "layout"),
    [
        ({"name": "top-k", "fraction": 0.4, "per": "tensor"}, top_k(0.4), LAYOUT),
        ({"name": "qsgd", "levels": 15, "per": "tensor", "unbiased": False}, qsgd(15, True), LAYOUT),
        ({"name": "qsgd", "levels": 3, "per": "tensor", "unbiased": False}, qsgd(3, True), LAYOUT),
        ({"name": "qsgd", "levels": 16, "unbiased": False}, qsgd(16, True), LAYOUTS["one block"]),
        ({"name": "random-k", "k": 4, "shared": False}, random_k(4), LAYOUTS["one block"]),
    ],
    ids=["top-k", "15 levels", "3 levels", "16 levels", "random-k"],
)
@pytest.mark.long_except("15 levels")
def test_chocosgd(compression: Any, Q: Compress, layout: Layout) -> None:
    topology = graph("ring-9")
    problem = Quadratics.draw(9, noisy_rounds=ROUNDS)
    start = np.repeat(problem.starts()[:1], 9, axis=0)
    method = Choco(
        local=sgd(LR), compression=compression, consensus_step=0.2, order="adapt-while-communicate", start="model"
    )
    found = simulate(method, topology, problem.answers(), start, ROUNDS, layout=layout).final
    expected = chocosgd(start, dense(topology), problem.gradients(), 0.2, Q, layout)
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-11)


CONVOLUTION: Layout = (Block("convolution", (2, 1, 2, 1), 0), Block("weight", (2, 4), 4), Block("bias", (1,), 12))


def filter_wise(g: Matrix) -> Matrix:
    """What decentralized_qg_adam_v1.py divides a tensor's gradient by."""
    if g.ndim > 2:
        return np.sqrt(np.sum(g**2, axis=(1, 2, 3), keepdims=True))
    return np.sqrt(np.sum(g**2, axis=0 if g.ndim == 2 else None, keepdims=True))


def qg_adam(X: Matrix, W: Matrix, grad: Gradients, program: str) -> Matrix:
    """decentralized_qg_adam.py, its _v1 and its _v2, with momentum_buffer1 and 2 of the whole flat model."""
    beta1, beta2, eps, decay = 0.9, 0.99, 1e-3, 0.1
    buffer1, buffer2 = np.zeros_like(X), np.zeros_like(X)
    for k in range(ROUNDS):
        G = grad(X)
        if program == "v1":
            for block in CONVOLUTION:
                place = slice(block.start, block.start + int(np.prod(block.shape)))
                for g in G:
                    tensor = g[place].reshape(block.shape)
                    g[place] = (tensor / (filter_wise(tensor) + 1e-8)).reshape(-1)
        G = G + decay * X
        exp_avg = beta1 * buffer1 + (1 if program == "" else 1 - beta1) * G
        exp_avg_sq = beta2 * buffer2 + (1 - beta2) * G**2
        denominator = np.sqrt(exp_avg_sq) / np.sqrt(1 - beta2 ** (k + 1)) + eps
        new = W @ (X - LR / (1 - beta1 ** (k + 1)) * exp_avg / denominator)
        update = (X - new) / (np.linalg.norm(X - new, axis=1, keepdims=True) + 1e-8)
        buffer1 = exp_avg if program == "v2" else beta1 * buffer1 + (1 - beta1) * update
        buffer2, X = beta2 * buffer2 + (1 - beta2) * update**2, new
    return X


@pytest.mark.parametrize(("variant", "program"), [("sum", ""), ("normalized-columns", "v1"), ("local", "v2")])
def test_qg_dadam(variant: Any, program: str) -> None:
    topology = graph("ring-9")
    problem = Quadratics.draw(9, noisy_rounds=ROUNDS)
    start = np.repeat(problem.starts()[:1], 9, axis=0)
    method = QuasiGlobalAdam(local=sgd(LR, weight_decay=0.1), beta2=0.99, epsilon=1e-3, variant=variant)
    found = simulate(method, topology, problem.answers(), start, ROUNDS, layout=CONVOLUTION).final
    expected = qg_adam(start, dense(topology), problem.gradients(), program)
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-10)
