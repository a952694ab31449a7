"""Hutchinson's estimates against an exact Hessian, and real as simulated."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss

from decentral.errors import ConfigError
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import run_rank, simulate
from decentral.experiment.scoring import diagnostics, sharpness
from decentral.experiment.scoring.sharpness import compute_curvatures
from decentral.experiment.tasks.objective import flat_parameters
from tests.algorithms.contract.ranks import on_ranks
from tests.experiment.scoring.diagnosed_runs import QUADRATICS, evaluated, prepared, scattered

SMALL = {"diagnostics": ["sharpness"], "model": {"name": "mlp", "hidden": [3]}, "nodes": 3, "dtype": "float64"}


def compute_hessian(ready: PreparedRun, node: int) -> Tensor:
    """Of a node's loss at the initial model, (d, d)."""
    task = ready.task
    module, (inputs, targets) = task.build_module(), diagnostics.draw_fixed_sample(task, node)

    def loss(x: Tensor) -> Tensor:
        parameters = {block.name: block.of(x) for block in task.layout}
        return task.data.loss(torch.func.functional_call(module, parameters, inputs), targets)

    return torch.autograd.functional.hessian(loss, task.initial_vector(), vectorize=True)


def test_the_traces_are_those_of_the_exact_hessian(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(diagnostics, "SAMPLE", 32)
    ready = prepared(tmp_path, **SMALL)
    models = scattered(ready, ready.task.initial_vector(), 0.1)
    hessians = torch.stack([compute_hessian(ready, node) for node in models])
    H, Xi = hessians.mean(0), torch.stack([*models.values()]).T.cov(correction=0)
    assert evaluated(ready, models).consensus_sharpness == pytest.approx(float((H @ Xi).trace()), rel=1e-9)
    monkeypatch.setattr(sharpness, "PROBES", 256)
    deviation = float(4 * hessians.triu(1).square().sum() / 256) ** 0.5 / len(models)
    assert abs(evaluated(ready, models).hessian_trace - H.trace()) < 3 * deviation < 0.15 * H.trace()


def test_with_more_nodes_than_probes_it_is_right_on_average(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes 0 and 2 have the same row of signs and the same model: without their own signs, it would be doubled."""
    monkeypatch.setattr(sharpness, "PROBES", 2)
    ready = prepared(tmp_path, **QUADRATICS, diagnostics=["sharpness"])
    models = {node: ready.task.initial_vector() + (-1) ** node for node in range(4)}
    exact = float(sum(compute_hessian(ready, node).sum() for node in models)) / 4
    rows = [evaluated(replace(ready, task=replace(ready.task, seed=seed)), models) for seed in range(25)]
    assert sum(row.consensus_sharpness for row in rows) / 25 == pytest.approx(exact, rel=0.3)


def test_ranks_measure_the_same_and_no_model_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sharpness, "PROBES", 4)
    settings = SMALL | {"topology": "path", "rounds": 3}
    ready, simulated, real, bare = prepared(tmp_path, **settings), *(list[Evaluation]() for _ in range(3))
    simulate(ready, simulated.append)
    simulate(prepared(tmp_path, **settings | {"diagnostics": []}), bare.append)
    on_ranks(3, lambda world: run_rank(world, ready, epoch=1, run=7, observe=real.append), wire="shared-memory")
    for key in ("hessian_trace", "consensus_sharpness"):
        assert abs(getattr(real[-1], key)) > 1e-6
        assert getattr(real[-1], key) == pytest.approx(getattr(simulated[-1], key), rel=1e-9)
        assert getattr(bare[-1], key) is None
    assert bare[-1].node_test_loss == simulated[-1].node_test_loss == real[-1].node_test_loss
    assert bare[-1].bytes_sent == real[-1].bytes_sent


@pytest.mark.long
def test_gossip_on_the_complete_graph_is_as_sharp_as_all_reduce(tmp_path: Path) -> None:
    rows: list[Evaluation] = []
    for algorithm in ("dsgd", "allreduce"):
        simulate(prepared(tmp_path, **SMALL, rounds=3, algorithm=algorithm, topology="complete"), rows.append)
    assert rows[0].hessian_trace != pytest.approx(rows[1].hessian_trace) == rows[3].hessian_trace
    assert all(abs(row.consensus_sharpness) < 1e-25 for row in rows)


def test_models_without_numbers_have_no_sharpness(tmp_path: Path) -> None:
    ready = prepared(tmp_path, **SMALL)
    row = evaluated(ready, dict.fromkeys(range(3), ready.task.initial_vector() * torch.nan))
    assert (row.hessian_trace, row.consensus_sharpness) == (None, None)


def test_attention_has_the_curvature_of_finite_differences() -> None:
    torch.manual_seed(0)
    module = nn.TransformerEncoderLayer(4, 2, 8, dropout=0.5, activation="gelu", batch_first=True).double()
    x, (inputs, targets) = flat_parameters(module), torch.randn(2, 3, 5, 4).double()
    z, slopes = torch.randn_like(x), []
    (found,) = compute_curvatures(module, mse_loss, inputs, targets, [z])
    assert module.training
    for step in (1e-6, -1e-6):
        nn.utils.vector_to_parameters(x + step * z, module.parameters())
        slopes.append(float(diagnostics.compute_gradient(module, mse_loss, inputs, targets) @ z))
    assert found == pytest.approx((slopes[0] - slopes[1]) / 2e-6, rel=1e-6)


def test_a_linear_loss_is_flat() -> None:
    ones = torch.ones(2)
    assert compute_curvatures(nn.Linear(2, 1), lambda outputs, _: outputs.sum(), ones, ones, [torch.ones(3)]) == [0]


def test_a_model_without_second_derivatives_is_refused() -> None:
    tokens = torch.tensor([[0, 1], [1, 2]])
    with pytest.raises(ConfigError, match=r"sharpness needs second derivatives .*; remove sharpness"):
        compute_curvatures(nn.EmbeddingBag(3, 2), cross_entropy, tokens, tokens[0], [torch.ones(6)])
