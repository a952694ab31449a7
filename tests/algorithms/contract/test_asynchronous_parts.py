"""Asynchronous methods with messages of 16 bits, and groups that mix asynchronously."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from decentral.algorithms import ASYNCHRONOUS_METHODS, HUB_METHODS
from decentral.algorithms.gossip.hierarchical import Hierarchical
from decentral.errors import ConfigError
from decentral.runtime.simulator import SimulatedLink, VirtualTime
from tests.algorithms.contract.free_runs import Steps, even, play_freely
from tests.algorithms.contract.problems import Quadratics, dense, shipped
from tests.algorithms.contract.runs import sgd

NODES, ROUNDS, LR = 4, 12, 0.05
RING, STAR = shipped("ring", NODES), shipped("star", NODES)
METHODS: dict[str, Any] = ASYNCHRONOUS_METHODS | HUB_METHODS
REQUIRED = {"ringmaster": {"drop_after": 9}, "fedfix": {"every_s": 9.0}, "fedbuff": {"buffer": 2}}


def uneven(nodes: int) -> VirtualTime:
    return VirtualTime([1.0 + 0.7 * node for node in range(nodes)], lambda i, j: SimulatedLink())


def run_method(name: str, compression: str, lr: float, rounds: int) -> tuple[Steps, int]:
    """Return a run from a model of ones, and its bytes."""
    problem, graph = Quadratics.draw(NODES), STAR if name in HUB_METHODS else RING
    method = METHODS[name](local=sgd(lr), compression=compression, **REQUIRED.get(name, {}))
    start = np.ones_like(problem.starts())
    run, driver = play_freely(method, graph, problem.answers(), start, uneven(NODES), rounds=rounds)
    return run, sum(driver.bytes_sent.values())


@pytest.mark.parametrize("name", METHODS)
def test_16_bits_send_less_and_lose_no_small_steps(name: str) -> None:
    """Each step is far below the gap of 2^-7 between two numbers of bfloat16, and all together are above it."""
    rounds = {"async-gradient-push": 150, "swift": 80}.get(name, 40)
    (exact, exact_bytes), (rounded, rounded_bytes) = (run_method(name, bits, 3e-4, rounds) for bits in ("none", "bf16"))
    trained = slice(1) if name in HUB_METHODS else slice(None)
    expected, moved = (run.final[trained].mean(0) - 1 for run in (exact, rounded))
    tolerance = 0.1 if name == "async-gradient-push" else 0.05  # whose newest push stands for those that it replaces
    assert np.linalg.norm(moved - expected) < tolerance * np.linalg.norm(expected)
    assert rounded_bytes < 0.8 * exact_bytes  # headers are much of so small a model


def test_pushes_of_16_bits_keep_the_weight_of_those_that_they_replace() -> None:
    weights = [
        [float(state.weight) for state in run_method("async-gradient-push", bits, LR, ROUNDS)[0].states]
        for bits in ("none", "bf16")
    ]
    assert weights[1] == pytest.approx(weights[0], abs=1e-9)
    assert sum(weights[1]) == pytest.approx(NODES)


def run_groups(time: VirtualTime, mixer: Any, **until: Any) -> Steps:
    method: Any = Hierarchical(local=sgd(LR), group=2, mixer=mixer)
    problem, graph = Quadratics.draw(2 * NODES), method.adapt_topology(RING)[0]
    return play_freely(method, graph, problem.answers(), np.ones_like(problem.starts()), time, **until)[0]


def test_groups_in_step_follow_their_equations() -> None:
    problem = Quadratics.draw(2 * NODES)
    W, gradients, x = dense(RING), problem.gradients(), np.ones_like(problem.starts())
    for _ in range(ROUNDS):
        g, leaders = gradients(x).reshape(NODES, 2, -1).mean(1), x[::2]
        x = np.stack([W @ leaders - LR * g, leaders - LR * g], axis=1).reshape(x.shape)
    assert run_groups(even(2 * NODES), "newest-value", rounds=ROUNDS).after(ROUNDS) == pytest.approx(x, abs=1e-12)


@pytest.mark.parametrize("mixer", ["pairwise", "newest-value"])
def test_a_slow_member_holds_up_its_group_alone(mixer: str) -> None:
    time = replace(even(2 * NODES), gradient_s=[1.0, 5.0] + [1.0] * (2 * NODES - 2))
    assert run_groups(time, mixer, duration_s=20).made == [4, 4] + [20] * (2 * NODES - 2)


@pytest.mark.parametrize("mixer", ["pairwise", "newest-value"])
def test_members_that_stop_at_different_steps_wait_for_nobody(mixer: str, monkeypatch: pytest.MonkeyPatch) -> None:
    last_steps, begin_step = [3, 5, 6, 2, 4, 4, 1, 7], Steps.begin_step

    def begin_own_step(run: Steps, node: int, now_s: float) -> Any:
        return None if run.made[node] == last_steps[node] else begin_step(run, node, now_s)

    monkeypatch.setattr(Steps, "begin_step", begin_own_step)
    assert run_groups(uneven(2 * NODES), mixer, rounds=ROUNDS).made == last_steps


def test_only_leaders_mix_asynchronously() -> None:
    with pytest.raises(ConfigError, match="only leaders mix asynchronously"):
        Hierarchical(local=sgd(LR), group=2, mixer="pairwise", between="slices")


def test_one_group_of_all_nodes_is_refused() -> None:
    """On real processes its all-reduces met those by which ranks detect the end of the run."""
    with pytest.raises(ConfigError, match="one group of all 2 nodes"):
        Hierarchical(local=sgd(LR), group=2, mixer="pairwise").adapt_topology(shipped("ring", 1))
