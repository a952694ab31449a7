"""The common battery: whoever enters ALGORITHMS enters CASES and is held to the same contract."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import cycle, product
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from decentral.algorithms import ALGORITHMS
from decentral.interface.algorithm import Algorithm
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import Layout, LossAndGradient, Peer
from decentral.runtime.drivers.lockstep import LockstepDriver
from tests.algorithms.contract import (
    oracle,
)
from tests.algorithms.contract.cases import (
    ALL,
    CASES,
    DECAYING_MOMENTUM,
    OPTIMIZERS,
    ROUNDS,
    Case,
    built,
    common_start,
    dry,
    few,
    run_one,
    simulate_few,
)
from tests.algorithms.contract.problems import (
    DIMENSION,
    LAYOUTS,
    LOLLIPOP,
    Quadratics,
    alone,
    graph,
)
from tests.algorithms.contract.ranks import on_ranks, spread_over_wires
from tests.algorithms.contract.runs import Recorder, kept, same, sgd, simulate
from tests.topology.topologies import named

every_case = pytest.mark.parametrize(("name", "case"), ALL)
every_case_that_moves_the_mean = pytest.mark.parametrize(
    ("name", "case"), [param for param in ALL if param.values[1].mean]
)
every_layout = pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)

DTYPES = {"float64": torch.float64, "float32": torch.float32}
PATH = named("path", 3)


def with_optimizers(
    names: Sequence[str] = tuple(OPTIMIZERS),
    where: Callable[[Case], bool] = lambda case: True,
    **axes: Mapping[str, Any],
) -> pytest.MarkDecorator:
    """Every case with each of some optimizers and of further parameters, which take turns; brief ones with the last."""

    def combinations() -> Iterator[Any]:
        for param in ALL:
            name, case = param.values
            if not where(case):
                continue
            choices = [case.among(names), *map(list, axes.values())]
            for turn in [-1] if case.brief else range(max(map(len, choices))):
                optimizer, *labels = (choice[turn % len(choice)] for choice in choices)
                values = [axes[axis][label] for axis, label in zip(axes, labels, strict=True)]
                what = "-".join([str(param.id), optimizer, *labels])
                yield pytest.param(name, case, OPTIMIZERS[optimizer], *values, id=what)

    return pytest.mark.parametrize(("name", "case", "local", *axes), list(combinations()))


def built_alone(name: str, case: Case, local: TorchOptimizerFactory | None = None) -> Algorithm:
    """For one node, which is a group by itself."""
    algorithm = built(name, case, local)
    return replace(algorithm, group=1) if case.size > 1 else algorithm


def test_every_algorithm_is_tested() -> None:
    assert CASES.keys() == ALGORITHMS.keys()


PLACES = {
    LOLLIPOP: (LOLLIPOP, DECAYING_MOMENTUM),
    "ring-9 plain": ("ring-9", {}),
    "ring-9 nesterov": ("ring-9", {**DECAYING_MOMENTUM, "nesterov": True}),
    "star-32": ("star-32", DECAYING_MOMENTUM),
    "social-15": ("social-15", DECAYING_MOMENTUM),
}


def places(case: Case) -> list[str]:
    """Names of the PLACES that a case is run in; the first one is quick."""
    if case.size > 1 or (case.brief and case.centralized):
        return [LOLLIPOP, "ring-9 nesterov" if case.size > 1 else "ring-9 plain"]
    return [LOLLIPOP, "social-15"] if case.brief else list(PLACES)


def test_they_say_whether_they_replace_the_optimizer() -> None:
    """Else users are not told that their optimizer's momentum is ignored."""
    for name, cases in CASES.items():
        for case in cases.values():
            assert ALGORITHMS[name].replaces_optimizer == (case.optimizers == ("decaying",)), name


@pytest.mark.parametrize(
    ("name", "case", "on", "options"),
    [
        pytest.param(
            *param.values, *PLACES[place], id=f"{param.id}-{place}", marks=[pytest.mark.long] * (place != LOLLIPOP)
        )
        for param in ALL
        for place in places(param.values[1])
    ],
)
def test_it_computes_its_equations(name: str, case: Case, on: str, options: dict[str, float]) -> None:
    """Over a drop of the learning rate too: from there on a buffer in the wrong units is ten times too large."""
    if case.optimizers == ("decaying",):
        options = {"weight_decay": 0.1}
    topology, rounds, lr, drop = case.on(graph(on)), 10, 0.02, 5
    problem = Quadratics.draw(topology.nodes, noisy_rounds=rounds)
    start = common_start(problem)
    algorithm = built(name, case, sgd(lr, drop=drop, **options))
    run = simulate(algorithm, topology, problem.answers(), start, rounds, layout=case.layout)
    steps = oracle.Sgd(lr=lr, drop=drop, **options)
    expected = case.equations(start, case.matrix(graph(on)), problem.gradients(), steps, rounds)
    np.testing.assert_allclose(run.final, expected, rtol=0, atol=1e-10 if case.size == 1 else 1e-12)


@with_optimizers()
@pytest.mark.once_for_each("name")
def test_no_answer_is_kept_beyond_its_step(name: str, case: Case, local: TorchOptimizerFactory) -> None:
    """Drivers use the memory of gradients and received payloads again: a State that holds an alias would change."""
    topology = case.on(PATH)
    problem = Quadratics.draw(topology.nodes, noisy_rounds=ROUNDS)
    clean, poisoned = (
        simulate(
            built(name, case, local),
            topology,
            problem.answers(),
            common_start(problem),
            ROUNDS,
            layout=LAYOUTS["many blocks"],
            poison=poison,
        )
        for poison in (False, True)
    )
    assert all(same(clean.states[node], poisoned.states[node]) for node in clean.states)
    assert clean.models.tobytes() == poisoned.models.tobytes(), "it is not deterministic"
    assert np.isfinite(clean.models).all()


@every_case
@pytest.mark.once_for_each("name")
def test_the_flat_vector_stays_the_same_tensor(name: str, case: Case) -> None:
    """The loop, the model's parameters and the optimizer hold views of x: a step that puts another in its place would
    go on training what nobody looks at."""
    problem = Quadratics.draw(1)
    x = torch.from_numpy(problem.starts()[0])
    algorithm = built_alone(name, case)
    peer = Peer(0, 1, lambda turn: alone(1).row(0), LAYOUTS["many blocks"])
    state, driver = algorithm.init(x, peer), LockstepDriver(problem.answers())
    for peer.round in range(4):
        before = x.clone()
        driver.advance({0: algorithm.step(state, peer)}, peer.round)
        assert state.x is x
        assert not torch.equal(x, before)


def list_runs_on_ranks() -> Iterator[Any]:
    """Every method on every wire, and every case on one; optimizers and dtypes take turns."""
    turns = cycle(product(("adamw", "momentum"), DTYPES))
    for name, cases in CASES.items():
        for label, wire in spread_over_wires([*cases]):
            wanted, dtype = next(turns)
            (optimizer,) = cases[label].among([wanted])
            what = f"{name} {label}-{optimizer}-{dtype}-{wire}"
            yield pytest.param(name, cases[label], wire, OPTIMIZERS[optimizer], DTYPES[dtype], id=what)


@pytest.mark.parametrize(("name", "case", "wire", "local", "dtype"), [*list_runs_on_ranks()])
@pytest.mark.long_except(every=25)
def test_real_ranks_give_the_same_bits(
    name: str, case: Case, wire: str, local: TorchOptimizerFactory, dtype: torch.dtype
) -> None:
    algorithm, layout = built(name, case, local), LAYOUTS["many blocks"]
    simulated = simulate_few(case, algorithm, dtype, layout)
    runs = on_ranks(few(case).nodes, lambda world: run_one(world, case, algorithm, dtype, layout), wire=wire)
    for rank, run in enumerate(runs):
        assert same(run.states[rank], simulated.states[rank], case.tolerance)
        assert run.bytes_sent == {rank: simulated.bytes_sent[rank]}


@with_optimizers(["momentum"], dtype=DTYPES)
@pytest.mark.once_for_each("name")
def test_bytes_are_known_before_the_run(
    name: str, case: Case, local: TorchOptimizerFactory, dtype: torch.dtype
) -> None:
    """Lockstep, a dry run and the formula agree; that ranks send as much as lockstep is asserted where ranks run.

    Shapes are the same in every round: receivers allocate before the run, and check the sender's frame against them.
    """
    topology, rounds = case.on(graph(LOLLIPOP)), 6
    problem = Quadratics.draw(topology.nodes)
    algorithm, starts = built(name, case, local), torch.from_numpy(common_start(problem)).to(dtype)
    run = simulate(algorithm, topology, problem.answers(dtype), starts, rounds, layout=case.layout)
    for node in range(topology.nodes):
        degree, size = len(topology.neighbors(node)), DIMENSION * dtype.itemsize
        assert run.bytes_sent[node] == case.bytes_sent(rounds, degree, topology.nodes, size)
    for node in (0, topology.nodes - 1):  # of unequal degrees; of groups, a leader and a member
        assert dry(algorithm, topology, node, rounds, dtype, case.layout).bytes_sent == run.bytes_sent[node]
    for posted in run.posted:
        assert len({str(shapes) for shapes in posted.values()}) == 1
    assert len({str(posted) for posted in run.posted if any(posted.values())}) <= case.shapes


@with_optimizers(where=lambda case: case.alone, layout=LAYOUTS)
@pytest.mark.once_for_each("name")
def test_one_node_alone_is_plain_torch(name: str, case: Case, local: TorchOptimizerFactory, layout: Layout) -> None:
    problem = Quadratics.draw(1, noisy_rounds=ROUNDS)
    run = simulate(built_alone(name, case, local), alone(1), problem.answers(), problem.starts(), ROUNDS, layout=layout)
    expected, optimizer_state = trained_by_torch(problem, layout, local, ROUNDS)
    assert torch.equal(run.states[0].x, expected)
    local_state = kept(run.states[0].local)
    assert local_state.keys() == optimizer_state.keys()
    assert all(
        torch.equal(torch.as_tensor(local_state[key]), torch.as_tensor(optimizer_state[key])) for key in local_state
    )


def trained_by_torch(
    problem: Quadratics, layout: Layout, local: TorchOptimizerFactory, rounds: int
) -> tuple[Tensor, dict[str, Any]]:
    """The parameters, put together, and the optimizer's state after an ordinary torch loop over separate tensors."""
    start, gradient = torch.from_numpy(problem.starts()[0]), problem.gradient(0)
    parameters = [torch.nn.Parameter(block.of(start).clone()) for block in layout]
    optimizer = local.constructor(parameters, **local.options)
    for _ in range(rounds):
        answer: LossAndGradient = gradient(torch.cat([parameter.detach().reshape(-1) for parameter in parameters]))
        for parameter, block in zip(parameters, layout, strict=True):
            parameter.grad = block.of(answer.gradient).clone()
        optimizer.step()
    return torch.cat([p.detach().reshape(-1) for p in parameters]), kept(optimizer.state_dict()["state"])


@pytest.mark.parametrize("lr", [0.05, 1e4], ids=["converging", "diverging"])
@every_case_that_moves_the_mean
@pytest.mark.once_for_each("name")
def test_the_mean_moves_by_the_mean_gradient(name: str, case: Case, lr: float) -> None:
    """Gossip keeps the mean, so in each round it moves by exactly -lr mean(g), to rounding, even on the way to 1e30."""
    topology, rounds = case.on(graph(LOLLIPOP)), 10
    problem = Quadratics.draw(topology.nodes, noisy_rounds=rounds)
    recorders = [Recorder.of(gradient) for gradient in problem.answers()]
    run = simulate(built(name, case, sgd(lr)), topology, recorders, common_start(problem), rounds)
    grads = np.stack([torch.stack(recorder.answers).numpy() for recorder in recorders], axis=1)
    means = run.models.mean(axis=1)
    error = np.abs(means[1:] - (means[:-1] - lr * grads.mean(axis=1))).max(axis=1)
    scale = np.maximum(np.abs(run.models[:-1]).max(axis=(1, 2)), lr * np.abs(grads).max(axis=(1, 2)))
    assert (error <= 1e-12 * scale).all()
    assert (scale[-1] > 1e30) == (lr == 1e4)
