"""The battery of methods whose nodes may have different models: oracles, identities, bytes, and every driver."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from decentral.algorithms import SEPARATE_MODELS_METHODS
from decentral.algorithms.distillation.trust_distillation import TrustState
from decentral.experiment.prediction.plan import dry_run
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.runtime.drivers.lockstep import LockstepDriver
from decentral.runtime.transport.frames import HEADER_BYTES
from tests.algorithms.contract import oracle_distillation as oracle
from tests.algorithms.contract.distillation_cases import FEDDF, TRUST
from tests.algorithms.contract.ranks import spread_over_wires
from tests.algorithms.contract.small_experiments import NODES, on_processes, prepared, simulated

ROUNDS, LR, UNLABELED = 7, 0.1, 40
TREE: dict[str, Any] = {
    "nodes": NODES,
    "rounds": ROUNDS,
    "evaluate_every": ROUNDS,
    "dtype": "float64",
    "data": "digits",
    "unlabeled": UNLABELED,
    "partition": "dirichlet",
    "model": [{"name": "linear", "bias": bias} for bias in (False, True, False, True)],
    "optimizer": {"lr": LR},
    "topology": "ring",
}
CASES: dict[str, dict[str, Any]] = {
    "alone": {"algorithm": "alone"},
    "trust-distillation": {"algorithm": TRUST},
    "static, directed": {"algorithm": TRUST | {"trust": "static", "every": 2}, "topology": "one_peer_exponential"},
    "uniform": {"algorithm": TRUST | {"trust": "uniform", "warmup": 1, "every": 2, "strength": 2, "batch_size": 99}},
    "feddf": {"algorithm": FEDDF},
    "clipped": {"algorithm": FEDDF | {"ensemble": "probabilities", "temperature": 0.1}},
    "undone": {"algorithm": FEDDF | {"lr": 10}},
    "one model": {"algorithm": FEDDF, "model": "linear"},
    "group of one": {"algorithm": FEDDF, "model": TREE["model"][:1] + ["linear"] * 3},
}
assert_equal = partial(torch.testing.assert_close, rtol=0, atol=0)
assert_close = partial(torch.testing.assert_close, rtol=0, atol=1e-9)


def run_poisoned(ready: PreparedRun) -> tuple[list[Any], list[Any]]:
    """Return states and modules after a run in which all answers become NaN at the end of their step."""
    algorithm, task, nodes = ready.algorithm, ready.task, range(NODES)
    assert algorithm is not None
    objectives, peers = [task.build_objective(i) for i in nodes], [ready.build_peer(i) for i in nodes]
    states = [algorithm.init(task.for_node(i).initial_vector(), peers[i]) for i in nodes]
    driver = LockstepDriver([each.gradient for each in objectives], poison=True)
    for round in range(ready.training_schedule.rounds):
        driver.advance({i: algorithm.step(states[i], replace(peers[i], round=round)) for i in nodes}, round)
    return states, [objectives[i].module_at(states[i].x) for i in nodes]


def read_trust(state: TrustState) -> torch.Tensor:
    row = torch.stack([*state.similarities.values()])
    return row / row.sum()


def make_identical(ready: PreparedRun) -> PreparedRun:
    """Give all nodes the same samples, in full batches."""
    return replace(ready, task=replace(ready.task, shards=(torch.arange(32),) * NODES))


@pytest.mark.parametrize("case", sorted({*CASES, *SEPARATE_MODELS_METHODS}))
def test_models_are_those_of_the_equations(case: str, tmp_path: Path) -> None:
    ready, _ = prepared(tmp_path, TREE, CASES[case])
    options = ready.method.algorithm

    def heard(turn: int) -> list[list[bool]]:
        return [[j in ready.build_peer(i).row(turn).weights for j in range(NODES)] for i in range(NODES)]

    equations: dict[str, Any] = {
        "alone": oracle.alone,
        "trust-distillation": partial(oracle.trust_distillation, o=options, heard=heard),
        "feddf": partial(oracle.feddf, o=options),
    }
    expected = equations[options.name](oracle.Problem(ready.task, LR), ROUNDS)
    np.testing.assert_allclose([oracle.to_matrix(module) for module in run_poisoned(ready)[1]], expected, atol=1e-9)


@pytest.mark.parametrize(
    ("case", "wire"),
    [
        pytest.param(case, wire, marks=() if case in SEPARATE_MODELS_METHODS else pytest.mark.long)
        for case, wire in spread_over_wires([*CASES])
    ],
)
def test_all_drivers_give_the_same_models_scores_and_bytes(case: str, wire: str, tmp_path: Path) -> None:
    ready, run = prepared(tmp_path, TREE, CASES[case], {"clock": {"gradient_s": 0.01}})
    expected = [state.x for state in run_poisoned(ready)[0]]
    (in_virtual_time, (*_, row)), (on_ranks, (*_, other)) = simulated(ready), on_processes(ready, run, wire)
    assert_equal(in_virtual_time, expected)
    (assert_close if ready.method.algorithm.name == "feddf" else assert_equal)(on_ranks, expected)
    assert (row.node_accuracy, row.disagreement) == (other.node_accuracy, other.disagreement)
    assert row.bytes_sent == other.bytes_sent == [dry_run(ready, node)[0].bytes_sent for node in range(NODES)]


def test_bytes_are_those_of_predictions_whatever_the_models(tmp_path: Path) -> None:
    models = {"model": [{"name": "mlp", "hidden": [width]} for width in (4, 8, 16, 32)], "diagnostics": []}
    exchanges, predictions = ROUNDS // 3, UNLABELED * 10 * 8
    for algorithm, each in ((TRUST, 2 * (HEADER_BYTES + predictions)), (FEDDF, 1.5 * predictions), ("alone", 0)):
        _, rows = simulated(prepared(tmp_path, TREE, models, {"algorithm": algorithm})[0])
        assert rows[-1].bytes_sent == [exchanges * each] * NODES


@pytest.mark.parametrize(
    ("algorithm", "sibling"),
    [(TRUST | {"strength": 0}, "alone"), (FEDDF | {"steps": 0}, {"name": "fedavg", "every": 3})],
)
@pytest.mark.long_except("algorithm1-sibling1")
def test_without_distillation_a_simpler_method_is_left(algorithm: Any, sibling: Any, tmp_path: Path) -> None:
    (one, rows), (other, other_rows) = (
        simulated(prepared(tmp_path, TREE, {"model": "mlp", "algorithm": each})[0]) for each in (algorithm, sibling)
    )
    assert_close(one, other)
    assert rows[-1].test_loss == pytest.approx(other_rows[-1].test_loss)


@pytest.mark.parametrize("algorithm", [TRUST | {"every": 1}, FEDDF | {"steps": 10}])
@pytest.mark.long
def test_identical_teachers_change_nothing(algorithm: Any, tmp_path: Path) -> None:
    taught, alone = (
        run_poisoned(make_identical(prepared(tmp_path, TREE, {"model": "mlp", "algorithm": each})[0]))[0]
        for each in (algorithm, "alone")
    )
    assert_close([state.x for state in taught], [state.x for state in alone])
    if isinstance(taught[0], TrustState):
        assert read_trust(taught[0]).tolist() == pytest.approx([1 / 3] * 3)


def test_a_node_with_wrong_labels_gets_almost_no_trust(tmp_path: Path) -> None:
    changes = {"rounds": 40, "partition": "iid", "topology": "complete", "optimizer": {"lr": 0.5}}
    ready, _ = prepared(tmp_path, TREE, changes, {"algorithm": TRUST | {"every": 20}})
    targets, wrong = ready.task.data.tensors[1].clone(), ready.task.shards[3]
    targets[wrong] = (targets[wrong] + 1) % 10
    task = replace(ready.task, data=replace(ready.task.data, train_targets=targets))
    trust = torch.stack([read_trust(state) for state in run_poisoned(replace(ready, task=task))[0]])
    assert trust[:3, 3].max() < 0.04
    assert trust[:3, :3].min() > 0.3


def test_nodes_that_adopt_their_pseudo_labels_agree_by_powers_of_the_trust_matrix(tmp_path: Path) -> None:
    ready, _ = prepared(tmp_path, TREE, {"algorithm": TRUST | {"trust": "static"}, "topology": "complete"})
    algorithm: Any = ready.algorithm
    states, modules = run_poisoned(ready)
    W = torch.stack([read_trust(state) for state in states])
    first = labels = torch.stack([module(ready.task.unlabeled).detach().softmax(-1) for module in modules])
    for _ in range(3):
        for own, state in zip(labels, states, strict=True):
            algorithm.update_pseudo_labels(state, own, dict(enumerate(labels)))
        labels = torch.stack([state.pseudo_labels for state in states])
    assert_close(labels, torch.einsum("ij,juc->iuc", W @ W @ W, first))
