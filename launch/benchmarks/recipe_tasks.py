"""The tasks of `launch.benchmarks.recipes`, each with a recipe as one would write it for DDP."""

import gzip
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn

PRETRAINED = "distilbert/distilgpt2"


@dataclass(frozen=True)
class Recipe:
    """An experiment without its method. The search for DDP's best rate begins at the optimizer's."""

    settings: dict[str, Any]
    optimizer: dict[str, Any]
    batch: int  # samples of all nodes in a step
    steps: int = 200
    nodes: tuple[int, ...] = (8,)
    seeds: int = 1
    has_batch_norm: bool = False

    def build_experiment(self, nodes: int, seed: int, rate_factor: float, length: float) -> dict[str, Any]:
        """Return the keys of a run that has `length` times the steps, and its whole schedule within them."""
        steps = round(self.steps * length)
        schedule = {"name": "cosine", "warmup": steps // 10, "final": 0.1}
        return self.settings | {
            "nodes": nodes,
            "seeds": [seed],
            "rounds": steps,
            "evaluate_every": steps,
            "diagnostics": [],
            "batch_size": self.batch // nodes,
            "optimizer": self.optimizer | {"lr": self.optimizer["lr"] * rate_factor, "schedule": schedule},
        }

    def build_ddp_experiment(self, nodes: int, seed: int, rate_factor: float, length: float) -> dict[str, Any]:
        """Return the keys of DDP's run. On IID data, one node with the whole batch computes the same, and faster."""
        simulated = nodes if "partition" in self.settings else 1
        experiment = self.build_experiment(simulated, seed, rate_factor, length)
        if self.has_batch_norm:
            experiment["model"] = {"name": experiment["model"], "parts": nodes // simulated}
        return experiment | {"algorithm": "allreduce", "topology": "complete"}


class PartedBatchNorm(nn.BatchNorm2d):
    """Normalizes equal parts of a batch each by itself, as the ranks of DDP do."""

    def __init__(self, channels: int, parts: int) -> None:
        super().__init__(channels, momentum=1 - 0.9 ** (1 / parts))
        self.parts = parts

    def forward(self, images: Tensor) -> Tensor:
        return torch.cat([*map(super().forward, images.chunk(self.parts))])


def build_network(parts: int = 1) -> nn.Module:
    """Return two convolutions with BatchNorm and a linear layer, for images of 14 by 14 pixels."""
    norm = nn.BatchNorm2d if parts == 1 else partial(PartedBatchNorm, parts=parts)
    first = [nn.Conv2d(1, 16, 3, 2, 1, bias=False), norm(16), nn.ReLU()]
    second = [nn.Conv2d(16, 32, 3, 2, 1, bias=False), norm(32), nn.ReLU()]
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(32 * 4 * 4, 10))


@cache
def load_tokens() -> tuple[Tensor, ...]:
    """Return samples of 32 of distilgpt2's tokens from the dictionary, of which 48 are held out."""
    from transformers import AutoTokenizer

    with gzip.open("/usr/share/dictd/gcide.dict.dz") as file:
        text = " ".join(file.read(500_000).decode(errors="replace").split())
    tokens = torch.tensor(AutoTokenizer.from_pretrained(PRETRAINED)(text, verbose=False).input_ids).unfold(0, 33, 33)
    tokens = tokens[torch.randperm(len(tokens), generator=torch.Generator().manual_seed(0))]
    return tokens[48:, :-1], tokens[48:, 1:], tokens[:48, :-1], tokens[:48, 1:]


TEXT = {
    "data": {"name": "gcide", "context": 32},
    "model": {"name": "gpt", "width": 32, "heads": 2, "layers": 1},
    "max_grad_norm": 1.0,
}
IMAGES = {"data": {"name": "fashion-mnist", "size": 14}, "model": f"{__name__}:build_network"}
TOKENS = {"data": f"{__name__}:load_tokens", "model": {"name": PRETRAINED, "lora": {}}, "max_grad_norm": 1.0}
ADAMW = {"name": "adamw", "lr": 0.02, "betas": [0.9, 0.95], "weight_decay": 0.1}
SGD = {"name": "sgd", "lr": 0.15, "momentum": 0.9, "nesterov": True, "weight_decay": 0.0005}
CONVOLUTIONAL = Recipe(IMAGES, SGD, 256, has_batch_norm=True)
RECIPES = {
    "adamw": Recipe(TEXT, ADAMW, 64, nodes=(8, 32), seeds=3),
    "muon": Recipe(TEXT, ADAMW | {"name": "muon"}, 64, nodes=(8, 32), seeds=3),
    "sgd": replace(CONVOLUTIONAL, nodes=(8, 32), seeds=3),
    "clipped": Recipe(TEXT | {"max_grad_norm": 0.25}, {"name": "sgd", "lr": 2.0}, 64),
    "skewed": replace(CONVOLUTIONAL, settings=IMAGES | {"partition": {"name": "dirichlet", "alpha": 0.1}}),
    "large-batch": Recipe(TEXT, ADAMW | {"lr": 0.03}, 2000, steps=100),
    "distilgpt2": Recipe(TOKENS, ADAMW | {"lr": 0.005}, 8, steps=30),
}
