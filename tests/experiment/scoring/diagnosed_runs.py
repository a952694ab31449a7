"""Small runs with diagnostics."""

from pathlib import Path
from typing import Any

import torch
import yaml

from decentral.config.loading import load_experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.scoring.evaluation import Evaluator
from decentral.runtime.drivers.lockstep import LockstepDriver

DIGITS: dict[str, Any] = {
    "nodes": 4,
    "rounds": 6,
    "batch_size": 8,
    "evaluate_every": 3,
    "data": "digits",
    "partition": {"name": "dirichlet", "alpha": 0.5},
    "model": {"name": "mlp", "hidden": [16]},
    "algorithm": "dsgd",
    "topology": "ring",
    "diagnostics": ["gradients", "predictions", "edges"],
}
QUADRATICS = {
    "data": {"name": "quadratics", "zeta2": 0.7},
    "model": {"name": "linear", "bias": False},
    "partition": None,
    "dtype": "float64",
}


def prepared(folder: Path, **sections: Any) -> PreparedRun:
    path = folder / "experiment.yaml"
    path.write_text(yaml.safe_dump({key: value for key, value in (DIGITS | sections).items() if value is not None}))
    experiment = load_experiment(path).experiment
    return prepare(experiment, resolve_methods(experiment)[0], seed=0)


def evaluated(ready: PreparedRun, models: dict[int, torch.Tensor]) -> Evaluation:
    """Of some models that were not trained."""
    seen: list[Evaluation] = []
    objectives = {node: ready.task.build_objective(node) for node in models}
    driver = LockstepDriver({node: one.gradient for node, one in objectives.items()})
    modules = {node: one.module for node, one in objectives.items()}
    evaluator = Evaluator(ready.task, driver, modules, seen.append, ready.diagnostics, ready.topology)
    evaluator(0, 0.0, models, {})
    return seen[0]


def scattered(ready: PreparedRun, around: torch.Tensor, by: float) -> dict[int, torch.Tensor]:
    """Models around a point, their mean being that point."""
    noise = torch.randn(ready.nodes, len(around), dtype=around.dtype, generator=torch.Generator().manual_seed(0))
    return dict(enumerate(around + by * (noise - noise.mean(dim=0))))
