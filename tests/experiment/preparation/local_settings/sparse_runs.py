"""Sections for each kind of sparsity, and checks of the deployed model."""

from pathlib import Path
from typing import Any

import numpy as np
import torch

from decentral.experiment.checkpoint.store import CheckpointStore
from decentral.experiment.exporting.export import load_run_models, select_model
from decentral.runtime.averaged_model import StateDict

DPF = {"name": "dpf", "amount": 0.75, "every": 3, "ramp": 6}
SECTIONS: dict[str, dict[str, Any]] = {
    "dpf": DPF,
    "mask": DPF | {"gossip": "mask"},
    "core": {"name": "core", "every": 3},
    "trp": {"name": "trp", "energy": 0.8, "every": 4, "nuclear": 0.001},
}


def export(run: Path, which: str, checkpoint: str | None = None) -> StateDict:
    return select_model(load_run_models(run, checkpoint), which)[0]


def read_saved(run: Path, round: int, name: str = "state.x") -> Any:
    store = CheckpointStore(run)
    manifest = store.read_manifest(round)
    return np.stack([store.read_snapshot(manifest, node).tensors[name].numpy() for node in range(manifest.nodes)])


def assert_deployed(model: StateDict, kind: str) -> None:
    first, last = model["1.weight"], model["3.weight"]
    if kind == "trp":
        assert 0 < torch.linalg.matrix_rank(first) < len(first)
    else:
        share = 1 - round(0.5 * len(first)) / len(first) if kind == "core" else 0.75
        assert (first == 0).sum() + (last == 0).sum() == round(share * (first.numel() + last.numel()))
