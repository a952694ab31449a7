"""Centralized compressed methods: where they rest, what they keep, what they reduce to, and what they refuse.

The battery holds each method to its oracle. Where a number takes thousands of rounds, it is the oracle that takes them.
"""

from typing import Any

import numpy as np
import pytest
import torch

from decentral.algorithms import ALGORITHMS
from decentral.algorithms.centralized.allreduce import AllReduceSGD
from decentral.errors import ConfigError, DivergedError
from decentral.interface.algorithm import Algorithm
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import Block, LossAndGradient
from tests.algorithms.contract.cases import CASES, built, common_start
from tests.algorithms.contract.oracle import Equations, Matrix, Sgd
from tests.algorithms.contract.oracle_central import Compress, ec_sgd_diana, econtrol, ef14, ef21_sgdm, powersgd
from tests.algorithms.contract.problems import LAYOUTS, Quadratics, graph
from tests.algorithms.contract.runs import Recorder, Run, same, sgd, simulate

NODES, SIZE = 8, 20
LINEAR = {"name": "random-k", "k": 3}
TOP = {"name": "top-k", "k": 2}


def unequal(noisy_rounds: int = 0) -> Quadratics:
    """Eight nodes that want to go elsewhere, in 20 dimensions, with noise of three times the size if any."""
    random = np.random.default_rng(0)
    M = random.standard_normal((NODES, SIZE, SIZE))
    A = M @ M.transpose(0, 2, 1) / SIZE + 0.2 * np.eye(SIZE)
    noise = 3 * random.standard_normal((noisy_rounds, NODES, SIZE))
    return Quadratics(A, random.standard_normal((NODES, SIZE)), noise)


def top(V: Matrix, k: int) -> Matrix:
    """The one number of largest magnitude in each row."""
    largest = np.abs(V).argmax(axis=1)[:, None]
    out = np.zeros_like(V)
    np.put_along_axis(out, largest, np.take_along_axis(V, largest, axis=1), axis=1)
    return out


def everything(V: Matrix, k: int) -> Matrix:
    return V


def at_random(shared: bool, scale: float = 1.0) -> Compress:
    """Two numbers of each row: of all rows the same, or of each its own."""
    random = np.random.default_rng(1)

    def compress(V: Matrix, k: int) -> Matrix:
        rows = 1 if shared else len(V)
        chosen = random.permuted(np.tile(np.arange(SIZE), (rows, 1)), axis=1)[:, :2]
        chosen = np.broadcast_to(chosen, (len(V), 2))
        out = np.zeros_like(V)
        np.put_along_axis(out, chosen, scale * np.take_along_axis(V, chosen, axis=1), axis=1)
        return out

    return compress


def error(equations: Equations, problem: Quadratics, lr: float, rounds: int) -> float:
    """|x - x*|^2 after some rounds from 0, by a method's equations."""
    start = np.zeros((NODES, SIZE))
    end = equations(start, np.eye(NODES), problem.gradients(), Sgd(lr=lr), rounds)
    return float(((end[0] - problem.optimum) ** 2).sum())


@pytest.mark.parametrize(
    ("equations", "least", "most"),
    [
        pytest.param(ef14(everything), 0, 1e-26, id="uncompressed"),
        pytest.param(ef21_sgdm(top), 0, 1e-20, id="EF21, top-1"),
        pytest.param(ef14(top), 0.05, 1, id="EF14, top-1"),
        pytest.param(ef14(at_random(shared=True)), 0, 1e-26, id="EF14, random-2 of a shared seed"),
        pytest.param(ef14(at_random(shared=False)), 0.3, 6, id="EF14, random-2 of each node's own"),
        pytest.param(econtrol(top, 0.05), 0, 1e-20, id="EControl, top-1"),
        pytest.param(ec_sgd_diana(top, at_random(False, SIZE / 2), 0.1), 0, 1e-20, id="EC-SGD-DIANA, top-1"),
    ],
)
@pytest.mark.long
def test_where_unequal_data_leave_it(equations: Equations, least: float, most: float) -> None:
    """With exact gradients and a fixed rate. In 20,000 rounds no more happens: the errors are 5e-29, 2.5, 5e-30 and 11
    for targets b_i three times as far apart, whose squares these errors go with."""
    assert least <= error(equations, unequal(), lr=0.05, rounds=3000) <= most


@pytest.mark.long
def test_noise_does_not_get_through_ef21_but_through_its_average() -> None:
    """Against uncompressed SGD with the same noise: 13 times its error, and 1.1 times with momentum."""
    problem, rounds = unequal(noisy_rounds=3000), (2400, 2600, 2800, 3000)

    def mean_error(equations: Equations) -> float:
        return float(np.mean([error(equations, problem, 0.005, k) for k in rounds]))

    plain = mean_error(ef14(everything))
    assert mean_error(ef21_sgdm(top)) > 6 * plain
    assert mean_error(ef21_sgdm(top, 0.9)) < 2 * plain


@pytest.mark.parametrize(
    ("equations", "name", "options"),
    [
        pytest.param(ef14(top), "ef14", {}, id="EF14"),
        pytest.param(ef21_sgdm(top), "ef21", {}, id="EF21"),
        pytest.param(econtrol(top, 1 / SIZE), "econtrol", {}, id="EControl, whose control is delta unless given"),
    ],
)
def test_on_that_problem_too_the_method_is_its_equations(
    equations: Equations, name: str, options: dict[str, Any]
) -> None:
    problem, start, rounds = unequal(), np.zeros((NODES, SIZE)), 6
    algorithm = ALGORITHMS[name](local=sgd(0.05), compression={"name": "top-k", "k": 1}, **options)
    layout = (Block("weight", (SIZE,), 0),)
    run = simulate(algorithm, graph("ring-8"), problem.answers(), start, rounds, layout=layout)
    expected = equations(start, np.eye(NODES), problem.gradients(), Sgd(lr=0.05), rounds)
    np.testing.assert_allclose(run.final, expected, rtol=0, atol=1e-12)


# Invariants.


def run_of(algorithm: Algorithm, rounds: int, noisy: bool = True) -> tuple[Run, list[Recorder]]:
    problem = Quadratics.draw(4, noisy_rounds=rounds if noisy else 0)
    recorders = [Recorder.of(gradient) for gradient in problem.answers()]
    return simulate(algorithm, graph("path-4"), recorders, common_start(problem), rounds), recorders


def means(run: Run, field: str) -> torch.Tensor:
    return torch.stack([getattr(state, field) for state in run.states.values()]).mean(dim=0)


KEEPING: dict[str, dict[str, Any]] = {
    "ef14": {"name": "ef14", "compression": TOP},
    "ef14 sign": {"name": "ef14", "compression": "sign"},
    "ef14 linear": {"name": "ef14", "compression": LINEAR},
    "econtrol": {"name": "econtrol", "compression": TOP},
    "ec-sgd-diana": {
        "name": "ec-sgd-diana",
        "compression": TOP,
        "shift_compression": {"name": "random-k", "k": 4, "unbiased": True},
    },
}


def made(options: dict[str, Any], local: TorchOptimizerFactory) -> Algorithm:
    return ALGORITHMS[options["name"]](local=local, **{key: options[key] for key in options if key != "name"})


@pytest.mark.parametrize("rounds", [pytest.param(2, marks=pytest.mark.long), 7])
@pytest.mark.parametrize("options", KEEPING.values(), ids=KEEPING)
def test_less_what_is_kept_back_the_model_is_that_of_uncompressed_sgd(options: dict[str, Any], rounds: int) -> None:
    """The virtual iterate x - mean(e), with the very gradients that were taken, over a drop of the rate after round 3:
    what is kept back is of the size at which it is to be applied."""
    run, recorders = run_of(made(options, sgd(0.05, drop=4)), rounds)
    expected = run.models[0, 0].copy()
    for k in range(rounds):
        rate = 0.05 if k < 4 else 0.005
        expected -= rate * np.mean([recorder.answers[k].numpy() for recorder in recorders], axis=0)
    virtual = run.final[0] - means(run, "residual").numpy()
    np.testing.assert_allclose(virtual, expected, rtol=0, atol=1e-12)
    assert rounds < 3 or np.abs(means(run, "residual").numpy()).max() > 1e-3, "else nothing was kept back"


def test_powersgd_steps_with_the_mean_of_several_minibatches() -> None:
    problem, layout = Quadratics.draw(4, noisy_rounds=10), LAYOUTS["many blocks"]
    method, start = made({"name": "powersgd", "every": 3}, sgd(0.05, momentum=0.5)), common_start(problem)
    run = simulate(method, graph("path-4"), problem.answers(), start, 10, layout=layout)
    expected = powersgd(layout, ["layer.weight"], 3)(
        start, np.eye(4), problem.gradients(), Sgd(lr=0.05, momentum=0.5), 10
    )
    np.testing.assert_allclose(run.final, expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("name", "own", "mean"),
    [
        ("ef21", "estimate", "mean"),
        ("ef21-sgdm", "estimate", "mean"),
        ("econtrol", "estimate", "mean"),
        ("diana", "shift", "mean_shift"),
        ("ec-sgd-diana", "shift", "mean_shift"),
    ],
)
@pytest.mark.long_except(every=2)
def test_the_mean_that_all_hold_is_the_mean_of_what_each_holds(name: str, own: str, mean: str) -> None:
    """And no more than float64's rounding apart after 15 noisy rounds, although it is only ever moved by messages."""
    run, _ = run_of(built(name, CASES[name][""]), 15)
    held = [getattr(state, mean) for state in run.states.values()]
    assert all(torch.equal(held[0], other) for other in held)
    torch.testing.assert_close(means(run, own), held[0], rtol=0, atol=1e-13)
    assert means(run, own).abs().max() > 0.1


CENTRAL = [
    pytest.param(name, label, id=f"{name} {label}")
    for name, cases in CASES.items()
    for label, case in cases.items()
    if case.centralized
]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize(("name", "label"), CENTRAL)
@pytest.mark.diagonal
def test_all_nodes_hold_the_same_bits(name: str, label: str, dtype: torch.dtype) -> None:
    """Although each node's local optimizer may have seen other gradients."""
    problem, rounds = Quadratics.draw(4, noisy_rounds=6), 6

    def noisy(node: int) -> Any:
        gradient = problem.gradient(node, torch.float32)

        def at(x: torch.Tensor) -> LossAndGradient:
            loss, answer = gradient(x.float())
            return LossAndGradient(loss, answer.to(dtype))

        return at

    start = torch.from_numpy(common_start(problem)).to(dtype)
    algorithm = built(name, CASES[name][label])
    run = simulate(algorithm, graph("path-4"), [noisy(node) for node in range(4)], start, rounds)
    assert (run.models == run.models[:, :1]).all()
    assert (np.abs(run.models[1:] - run.models[:-1]).max(axis=(1, 2)) > 0).all()
    assert np.isfinite(run.models).all()


# Methods that must agree.


@pytest.mark.parametrize("name", ["ef14", "ef21", "ef21-sgdm", "dqsgd", "diana", "ec-sgd-diana"])
def test_without_compression_it_is_all_reduce_sgd(name: str) -> None:
    """Momentum and weight decay too, as far as averages of local steps are steps with averages."""
    local = sgd(0.05, momentum=0.5, weight_decay=0.1)
    options: dict[str, Any] = {"momentum": 0.0} if name == "ef21-sgdm" else {}
    options |= {"shift_compression": "none", "shift_rate": 0.3} if name == "ec-sgd-diana" else {}
    options |= {"shift_rate": 0.4} if name == "diana" else {}
    plain, _ = run_of(AllReduceSGD(local=local), 6)
    for through in ("gather", "all-reduce"):
        run, _ = run_of(ALGORITHMS[name](local=local, compression="none", through=through, **options), 6)  # type: ignore[call-arg]
        np.testing.assert_allclose(run.models, plain.models, rtol=0, atol=1e-12)


def test_econtrol_without_control_and_the_average_without_momentum_are_ef21() -> None:
    local = sgd(0.05, weight_decay=0.1)
    plain, _ = run_of(made({"name": "ef21", "compression": TOP}, sgd(0.05)), 10)
    without, _ = run_of(made({"name": "ef21-sgdm", "compression": TOP, "momentum": 0.0}, sgd(0.05)), 10)
    assert plain.models.tobytes() == without.models.tobytes()
    controlled, _ = run_of(made({"name": "econtrol", "compression": TOP, "control": 0.0}, sgd(0.05)), 10)
    np.testing.assert_allclose(controlled.models, plain.models, rtol=0, atol=1e-12)
    decaying, _ = run_of(made({"name": "econtrol", "compression": TOP}, local), 10)
    assert np.abs(decaying.models - controlled.models).max() > 1e-3


@pytest.mark.parametrize("compression", [LINEAR, {"name": "sketch", "fraction": 0.4}], ids=["random-k", "sketch"])
@pytest.mark.parametrize("name", ["ef14", "ef21"])
def test_a_linear_compressor_may_go_either_way(name: str, compression: dict[str, Any]) -> None:
    """The mean of messages is the message of the mean. It takes 2 (n-1)/n messages where all to all takes n-1."""
    gathered, summed, auto = (
        run_of(ALGORITHMS[name](local=sgd(0.05), compression=compression, through=through), 6)[0]  # type: ignore[call-arg]
        for through in ("gather", "all-reduce", "auto")
    )
    np.testing.assert_allclose(gathered.models, summed.models, rtol=0, atol=1e-12)
    assert all(same(auto.states[node], summed.states[node]) for node in range(4))
    assert summed.bytes_sent[0] < gathered.bytes_sent[0] / 2


@pytest.mark.long
@pytest.mark.parametrize(
    ("learned", "plain"),
    [
        (
            {"name": "diana", "compression": {"name": "qsgd", "bits": 4}},
            {"name": "dqsgd", "compression": {"name": "qsgd", "bits": 4}},
        ),
        (
            {
                "name": "ec-sgd-diana",
                "compression": TOP,
                "shift_compression": {"name": "random-k", "k": 4, "unbiased": True},
            },
            {"name": "ef14", "compression": TOP},
        ),
    ],
    ids=["DIANA beside D-QSGD", "EC-SGD-DIANA beside EF14"],
)
def test_learned_shifts_take_the_noise_of_unequal_data_away(learned: dict[str, Any], plain: dict[str, Any]) -> None:
    optimum = Quadratics.draw(4).optimum
    with_shifts, without = (run_of(made(options, sgd(0.3)), 120, noisy=False)[0] for options in (learned, plain))
    assert np.abs(with_shifts.final - optimum).max() < 1e-6
    assert np.abs(without.final - optimum).max() > 1e-2


# What is refused.


@pytest.mark.parametrize(
    ("name", "options", "told"),
    [
        (
            "dqsgd",
            {"compression": "top-k"},
            "found top-k of 13 elements, which is biased; D-QSGD has no error feedback",
        ),
        ("diana", {"compression": {"name": "random-k"}}, "random-k of 13 elements, which is biased"),
        ("ec-sgd-diana", {"shift_compression": "sign"}, "sign of 13 elements, which is biased"),
        (
            "ef14",
            {"compression": {"name": "qsgd", "bits": 2}},
            "not contractive, so the error feedback of EF14 would grow",
        ),
        ("ef21", {"compression": {"name": "random-k", "unbiased": True}}, "set unbiased: false"),
        ("ef21-sgdm", {"compression": {"name": "sketch", "unbiased": True}}, "not contractive"),
        ("econtrol", {"compression": {"name": "qsgd", "bits": 2}}, "not contractive"),
        ("ef14", {"through": "all-reduce"}, "through: all-reduce and top-k, which is not linear"),
        ("ef21", {"compression": {"name": "random-k", "shared": False}, "through": "all-reduce"}, "shared seed"),
    ],
)
def test_a_compressor_that_theory_forbids_is_refused(name: str, options: dict[str, Any], told: str) -> None:
    with pytest.raises(ConfigError, match=told):
        run_of(ALGORITHMS[name](local=sgd(0.1), **options), 1)


@pytest.mark.parametrize("through", ["gather", "all-reduce"])
def test_a_mean_that_is_not_finite_is_a_divergence(through: str) -> None:
    """Each node's numbers can be sent, and their sum is beyond the largest."""

    def large(x: torch.Tensor) -> LossAndGradient:
        return LossAndGradient(torch.zeros(()), torch.full_like(x, 1.5e308))

    algorithm = ALGORITHMS["ef21"](local=sgd(0.1), compression="none", through=through)  # type: ignore[call-arg]
    if through == "all-reduce":
        with pytest.raises(DivergedError, match="node 0 diverged in round 0: the mean of all messages is not finite"):
            simulate(algorithm, graph("path-4"), [large] * 4, np.zeros((4, 13)), 1)
    else:
        run = simulate(algorithm, graph("path-4"), [large] * 4, np.zeros((4, 13)), 1)
        np.testing.assert_allclose(run.final, -1.5e307)
