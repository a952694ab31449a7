"""Mixed precision: the same for all methods, close to full precision, and refused where it means nothing."""

from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from torch import Tensor

from decentral.config.loading import load_experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import ConfigError
from decentral.experiment.preparation.prepared_run import prepare
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import flat_parameters
from decentral.experiment.tasks.precision import Precision

TREE: dict[str, Any] = {
    "nodes": 2,
    "rounds": 10,
    "evaluate_every": 10,
    "diagnostics": [],
    "batch_size": 16,
    "data": "digits",
    "model": {"name": "mlp", "hidden": [16]},
    "optimizer": {"lr": 0.1},
    "algorithm": "dsgd",
    "topology": "ring",
}


def trained(folder: Path, **changes: Any) -> Tensor:
    path = folder / "experiment.yaml"
    path.write_text(yaml.safe_dump(TREE | changes))
    experiment = load_experiment(path).experiment
    return flat_parameters(simulate(prepare(experiment, resolve_methods(experiment)[0], seed=0), lambda _: None)[0])


@pytest.mark.parametrize(("precision", "tolerance"), [("bf16", 0.025), ("fp16", 0.005)])
def test_half_precision_trains_nearly_the_same_model(precision: str, tolerance: float, tmp_path: Path) -> None:
    whole, half = trained(tmp_path), trained(tmp_path, precision=precision)
    assert half.dtype == torch.float32
    difference = ((half - whole).norm() / whole.norm()).item()
    assert 0 < difference < tolerance


def test_float64_with_less_precision_is_a_contradiction(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="found bf16 with dtype: float64; remove one of the two"):
        trained(tmp_path, precision="bf16", dtype="float64")


def test_gradients_that_float16_rounds_to_zero_survive_by_the_scale() -> None:
    """The derivative by x is 1e-8, below half of the least float16."""
    found = []
    for precision in (Precision("fp16"), Precision()):
        x = torch.ones(1, requires_grad=True)
        precision.run_backward((x.half() * 1e-4).sum() * 1e-4)
        assert x.grad is not None
        precision.unscale_([x.grad])
        found.append(x.grad.item())
    assert found[0] == pytest.approx(1e-8, rel=0.1)
    assert found[1] == 0


def test_tf32_allows_it_in_matrix_products_and_the_others_leave_them() -> None:
    before = torch.get_float32_matmul_precision()
    try:
        Precision("bf16").configure_matrix_products()
        assert torch.get_float32_matmul_precision() == before
        Precision("tf32").configure_matrix_products()
        assert torch.get_float32_matmul_precision() == "high"
    finally:
        torch.set_float32_matmul_precision(before)
