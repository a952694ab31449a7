"""Runs whose batch sizes change."""

from typing import Any

import torch

from decentral.experiment.preparation.prepared_run import PreparedRun, prepare_main_method
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import flat_parameters
from tests.experiment.checkpoint.runs import Place

NORM = {"name": "norm-test", "eta": 0.7, "max_size": 64}
AGREED = NORM | {"agree_every": 3}
DIVE = {"name": "divebatch", "delta": 0.6, "samples": 24, "max_size": 64}
FOLLOWS = {"lr": 0.02, "batch_scaling": "auto"}
BASE: dict[str, Any] = {"nodes": 4, "batch_size": 4, "diagnostics": [], "optimizer": {"lr": 0.02}}


def run(ready: PreparedRun) -> tuple[list[Any], torch.Tensor]:
    rows: list[Evaluation] = []
    return rows, torch.stack([flat_parameters(module) for module in simulate(ready, rows.append).values()])


def prepare(place: Place, **changes: Any) -> PreparedRun:
    return prepare_main_method(place.experiment(**changes))
