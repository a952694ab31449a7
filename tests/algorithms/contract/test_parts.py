"""Combinations of parts against their equations in NumPy, and a mixer that is written outside the package."""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from decentral.algorithms.gossip.gossip import Gossip
from decentral.algorithms.gossip.quasi_global_adam import QuasiGlobalAdam
from decentral.algorithms.gossip.quasi_global_momentum import QuasiGlobalMomentum
from decentral.algorithms.mixers.mixer import MessageMixer, Mixer
from decentral.algorithms.tokens.random_walk_sgd import RandomWalkSGD
from decentral.config.registry import METHODS, class_of
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import LossAndGradient, Payload, Peer
from tests.algorithms.contract.largest_entries import keep_largest
from tests.algorithms.contract.oracle import Matrix
from tests.algorithms.contract.problems import DIMENSION, Quadratics, dense, shipped
from tests.algorithms.contract.runs import sgd, simulate

RING, ROUNDS, LR = shipped("ring", 4), 6, 0.05
PROBLEM = Quadratics.draw(RING.nodes, noisy_rounds=ROUNDS)
START = np.tile(PROBLEM.starts()[0], (RING.nodes, 1))


def train(method: Any) -> Matrix:
    return simulate(method.for_topology(RING), RING, PROBLEM.answers(), START, ROUNDS).final


@pytest.mark.parametrize("every", [1, 3])
@pytest.mark.parametrize("order", ["adapt-then-combine", "adapt-while-communicate"])
@pytest.mark.diagonal
def test_quasi_global_momentum_with_top_k(order: Any, every: int) -> None:
    beta, mu, gamma, count = 0.8, 0.7, 0.4, 4
    W, gradients, x, public, momentum = dense(RING), PROBLEM.gradients(), START, START, 0 * START
    for round in range(ROUNDS):
        g = gradients(x)
        new = x - LR * (g + beta * (beta * momentum + g))
        if (round + 1) % every == 0:
            public = public + keep_largest((new if order == "adapt-then-combine" else x) - public, count)
            new = new + gamma * (W @ public - public)
        x, momentum = new, mu * momentum + (1 - mu) * (x - new) / LR
    options: dict[str, Any] = {"compression": {"name": "top-k", "k": count}}
    options |= {"consensus_step": gamma, "order": order, "every": every}
    assert train(QuasiGlobalMomentum(local=sgd(LR), momentum=beta, mu=mu, **options)) == pytest.approx(x, abs=1e-10)


def test_quasi_global_adam_with_adamw() -> None:
    beta1, beta2, epsilon, decay = 0.8, 0.95, 1e-3, 0.3
    W, gradients, x, first, second = dense(RING), PROBLEM.gradients(), START, 0 * START, 0 * START
    for t in range(1, ROUNDS + 1):
        g = gradients(x)
        m, v = beta1 * first + (1 - beta1) * g, beta2 * second + (1 - beta2) * g**2
        new = W @ ((1 - LR * decay) * x - LR / (1 - beta1**t) * m / (np.sqrt(v / (1 - beta2**t)) + epsilon))
        change = (x - new) / (np.linalg.norm(x - new, axis=1, keepdims=True) + 1e-8)
        x, first, second = new, beta1 * first + (1 - beta1) * change, beta2 * second + (1 - beta2) * change**2
    options = {"lr": LR, "betas": (beta1, beta2), "eps": epsilon, "weight_decay": decay}
    local = TorchOptimizerFactory(torch.optim.AdamW, options)
    assert train(QuasiGlobalAdam(local=local, variant="paper")) == pytest.approx(x, abs=1e-10)


def walk(slope: Any, rounds: int, **options: Any) -> tuple[list[tuple[int, Matrix]], Matrix]:
    """Walk a token from 0 with gradients `slope(node, x)`; return node and point of each, and its last model."""
    asked: list[tuple[int, Matrix]] = []

    def answer(node: int, x: Tensor) -> LossAndGradient:
        asked.append((node, x.numpy().copy()))
        return LossAndGradient(torch.zeros(()), torch.from_numpy(slope(node, x.numpy())))

    topology = shipped("ring", 3)
    method = RandomWalkSGD(local=sgd(1.0), **options).for_topology(topology)
    answers: list[Any] = [lambda x, node=node: answer(node, x) for node in range(3)]
    states: Any = simulate(method, topology, answers, np.zeros((3, DIMENSION)), rounds).states
    (token,) = (token for state in states.values() for token in state.held.values())
    return asked, token.x.numpy()


def test_a_token_takes_local_steps_at_each_node() -> None:
    def slope(node: int, x: Matrix) -> Matrix:
        return 0.05 * PROBLEM.A[node] @ (x - PROBLEM.b[node])

    route = [node for node, _ in walk(slope, ROUNDS)[0]]
    asked, last = walk(slope, ROUNDS, every=3, decay=0.5, step_by="heavy-ball", beta1=0.5)
    x = momentum = np.zeros(DIMENSION)
    for visit, node in enumerate(route):
        for _ in range(3):
            momentum = 0.5 * momentum + slope(node, x)
            x = x - (visit + 2) ** -0.5 * momentum
    assert [node for node, _ in asked] == np.repeat(route, 3).tolist()
    assert last == pytest.approx(x, abs=1e-12)


def test_a_token_of_16_bits_loses_no_small_steps() -> None:
    """After a first step to 1, each is a tenth of the gap between two float16 numbers, which plain rounding drops."""
    visits, gap = 60, 2.0**-10
    steps = [1.0] + [gap / 9.7] * (visits - 1)
    upcoming = iter(steps)
    asked, last = walk(lambda *_: np.full(DIMENSION, -next(upcoming)), visits, compression="fp16")
    x, errors = 0.0, [0.0] * 3
    for (node, point), step in zip(asked, steps, strict=True):
        assert (point == x).all()
        exact = x + step + errors[node]
        x = float(np.float16(exact))
        errors[node] = exact - x
    assert (last == x).all()
    assert x == pytest.approx(sum(steps), abs=3 * gap / 2)


@dataclass(slots=True)
class Sent:
    model: Tensor


@dataclass(frozen=True, kw_only=True)
class Lazy(MessageMixer):
    """Moves halfway to the weighted mean of the neighbors."""

    def init(self, x: Tensor, peer: Peer) -> Sent:
        return Sent(x.clone())

    def encode(self, state: Sent, x: Tensor, peer: Peer) -> Payload:
        return (state.model.copy_(x),)

    def add_(self, state: Sent, x: Tensor, received: Mapping[int, Payload], peer: Peer, turn: int) -> None:
        for node, (model,) in received.items():
            x.add_(model - state.model, alpha=peer.row(turn).weights[node] / 2)


def list_a_method_for_each_rule() -> list[str]:
    kinds = {name: class_of(name) for name in METHODS if name != "ddp"}
    by_rule = {kind.rule_class: name for name, kind in reversed(kinds.items()) if issubclass(kind, Gossip)}
    return sorted(by_rule.values())


@pytest.mark.parametrize("name", list_a_method_for_each_rule())
def test_a_new_mixer_works_with_every_update_rule(name: str) -> None:
    """It gives what exact gossip gives with the matrix (I + W) / 2, in each order that the method has."""
    kind = class_of(name)

    class WithLazyMixer(kind):  # type: ignore[misc, valid-type]
        def build_mixer(self) -> Mixer:
            return Lazy()

    lazy_ring, known = shipped("ring", RING.nodes, scaling="lazy"), {option.name for option in fields(kind)}
    for timing in ({"every": 2}, {"every": 1, "order": "adapt-while-communicate"}):
        options = {key: value for key, value in timing.items() if key in known} | {"local": sgd(LR)}
        expected = simulate(kind(**options), lazy_ring, PROBLEM.answers(), START, ROUNDS).final
        assert train(WithLazyMixer(**options)) == pytest.approx(expected, abs=1e-9)
