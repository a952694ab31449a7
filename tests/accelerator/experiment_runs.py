"""A short experiment on GPUs, and the models of its run."""

from typing import Any

import torch
from torch import Tensor
from torch.nn.utils import parameters_to_vector


def build_experiment(algorithm: Any, nodes: int) -> dict[str, Any]:
    task = {"data": "digits", "model": {"name": "mlp", "hidden": [32]}, "optimizer": {"lr": 0.3}, "rounds": 20}
    return task | {"algorithm": algorithm, "nodes": nodes, "topology": "ring", "device": "cuda"}


def read_models(run: Any, nodes: int) -> Tensor:
    return torch.stack([parameters_to_vector(run.model(node).parameters()) for node in range(nodes)])
