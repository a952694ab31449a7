"""Asynchronous streams minimize the mean of the nodes' losses, as DDP does, whatever the nodes' speeds."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
import torch

from decentral.algorithms import STREAMING_METHODS
from decentral.errors import ConfigError
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import simulate
from decentral.interface.optimizer import OptimizerFactory, TorchOptimizerFactory
from decentral.runtime.simulator import SimulatedLink, VirtualTime
from tests.algorithms.contract.free_runs import play_freely
from tests.algorithms.contract.problems import DIMENSION, Quadratics, shipped
from tests.algorithms.contract.runs import sgd
from tests.algorithms.laws.methods import prepare_run

AUTO = {"outer_momentum": "auto"}


def train(
    steps_s: Sequence[float],
    local: OptimizerFactory,
    name: str = "streaming",
    graph: str = "complete",
    latency_s: float = 0.01,
    length: dict[str, Any] | None = None,
    **options: Any,
) -> float:
    """Return the mean model, from 0, if the last node's optimum is n / 2 and all others' is 0. DDP's is 0.5."""
    nodes = len(steps_s)
    problem = Quadratics.isotropic(nodes, 1.0)
    problem.b[:] = 0
    problem.b[-1] = nodes / 2
    method = STREAMING_METHODS[name](local=local, **options)
    time = VirtualTime(steps_s, lambda i, j: SimulatedLink(latency_s))
    starts = np.zeros((nodes, DIMENSION))
    run, _ = play_freely(
        method, shipped(graph, nodes), problem.answers(), starts, time, **length or {"duration_s": 150}
    )
    return float(np.mean([final[0] for final in run.final]))


@pytest.mark.parametrize(
    ("steps_s", "options"),
    [
        pytest.param([1, 5], {}, id="pair"),
        pytest.param([5, 1], {"bits": 2} | AUTO, id="slow owner"),
        pytest.param([1, 5], {"name": "streaming-diloco", "outer_momentum": 0.6, "outer_lr": 0.5}, id="diloco"),
        pytest.param([1, 5], AUTO, id="outer momentum"),
        pytest.param([1, 2, 3, 4], {}, id="group"),
        pytest.param([1, 2, 3, 4], {"graph": "ring", "fragment": 4}, id="ring"),
        pytest.param([1, 1, 12], {"length": {"duration_s": 600}}, id="at the limit"),
    ],
)
@pytest.mark.long_except("pair", "slow owner")
def test_nodes_count_equally_whatever_their_speed(steps_s: list[float], options: dict[str, Any]) -> None:
    assert train(steps_s, sgd(0.08), **options) == pytest.approx(0.5, abs=0.06)


@pytest.mark.parametrize("options", [{}, AUTO], ids=["plain", "auto"])
@pytest.mark.long_except("plain")
def test_with_adam_speeds_do_not_move_the_result(options: dict[str, Any]) -> None:
    """A large `eps` stands for the noise of real gradients; without it, Adam's steps only follow their signs."""
    adam = TorchOptimizerFactory(torch.optim.Adam, {"lr": 0.5, "eps": 5.0, "betas": (0.5, 0.9)})
    assert train([1, 5], adam, **options) == pytest.approx(0.5, abs=0.06)


def test_with_a_limit_of_1_all_steps_count_equally() -> None:
    assert train([1, 5], sgd(0.08), max_slowdown=1, length={"duration_s": 80}) == pytest.approx(1 / 6, abs=0.04)


@pytest.mark.parametrize(("slowdown", "latency_s"), [(12, 0.01), (12, 20.0), (100, 0.01)])
@pytest.mark.diagonal
def test_a_very_slow_node_does_not_make_a_high_rate_diverge(slowdown: float, latency_s: float) -> None:
    """At 12 times this rate, each of its steps would multiply its error by ten."""
    assert -0.1 < train([1, slowdown], sgd(0.9), latency_s=latency_s, length={"duration_s": 110}) < 1.1


def test_a_node_far_beyond_the_limit_does_not_hold_the_others_in_place() -> None:
    """The model halves the distance from its start, the slow node's optimum, in about 2 ln(2) / lr steps."""
    assert train([200, 1], sgd(0.08), length={"duration_s": 60}) > 0.8


def test_a_slow_node_that_ends_its_steps_alone_does_not_decide_the_model() -> None:
    assert train([1, 5], sgd(0.06), length={"rounds": 60}) == pytest.approx(0.5, abs=0.1)


@pytest.mark.parametrize(
    ("settings", "is_weighted"),
    [({}, False), ({"partition": "shards"}, True), ({"data": "quadratics", "model": "linear"}, True)],
    ids=["iid", "partition", "own split"],
)
def test_an_experiment_knows_whether_its_nodes_draw_from_the_same_data(
    settings: dict[str, Any], is_weighted: bool
) -> None:
    experiment = {"nodes": 2, "data": "digits", "model": "linear", "diagnostics": [], "topology": "complete"}
    experiment |= {"rounds": 9, "duration_s": 0.15, "evaluate_every_s": 0.15, "clock": {"gradient_s": [0.01, 0.03]}}
    losses = []
    for options in {}, {"max_slowdown": 1}:
        rows: list[Evaluation] = []
        simulate(prepare_run(experiment | settings | {"algorithm": {"name": "streaming", **options}}), rows.append)
        losses.append(rows[-1].test_loss)
    assert (losses[0] != losses[1]) == is_weighted


def test_the_limit_is_refused_beside_a_schedule() -> None:
    with pytest.raises(ConfigError, match="found `max_slowdown` with `schedule`"):
        STREAMING_METHODS["streaming"](local=sgd(0.1), schedule="auto", max_slowdown=3)
