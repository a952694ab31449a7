"""Load the models that a run has saved."""

from pathlib import Path

import torch
from safetensors.torch import load_file


def load_models(run: Path, nodes: int = 3) -> torch.Tensor:
    files = [load_file(run / "models" / f"node-{node}.safetensors") for node in range(nodes)]
    return torch.stack([torch.cat([file[name].flatten() for name in sorted(file)]) for file in files])
