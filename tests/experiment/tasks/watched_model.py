"""A model that records its forward passes, with data and an experiment for it."""

from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from decentral.experiment.preparation.prepared_run import PreparedRun, prepare_main_method
from tests.experiment.checkpoint.runs import Place

PASSES: list[tuple[int, bool, bool]] = []
"""Of each forward pass: its samples, whether it has gradients, and whether dropout is on."""


class Watched(nn.Sequential):
    def forward(self, inputs: Tensor) -> Any:
        PASSES.append((len(inputs), torch.is_grad_enabled(), self[1].training))
        return super().forward(inputs)


def build() -> nn.Module:
    return Watched(nn.Flatten(), nn.Dropout(0.1), nn.Linear(4, 2)).eval()


def load(samples: int = 104) -> tuple[Tensor, ...]:
    inputs = torch.randn(samples + 8, 4, generator=torch.Generator().manual_seed(0))
    targets = (inputs.sum(1) > 0).long()
    return inputs[:samples], targets[:samples], inputs[samples:], targets[samples:]


def metric(outputs: Tensor, _: Tensor) -> Tensor:
    return outputs.mean()


def prepare(folder: Path, **settings: Any) -> PreparedRun:
    own = {"model": f"{__name__}:build", "data": f"{__name__}:load", "nodes": 4, "rounds": 4, "batch_size": 4}
    return prepare_main_method(Place(folder, **own | {"partition": "iid"} | settings).experiment())
