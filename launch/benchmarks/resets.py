"""A small ReLoRA under DDP and `streaming`, and the time per step of detecting parameter resets.

torchrun --master-port 29500 --nproc-per-node 2 -m launch.benchmarks.resets relora
python -m launch.benchmarks.resets cost
"""

import sys
from itertools import accumulate
from math import prod
from statistics import median
from time import sleep, thread_time
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import decentral
from decentral.integrations.loop.watch.reset_watch import ResetWatch
from decentral.interface.peer import Block
from decentral.interface.resets import ResetPhase

WIDTH, RANK, STEPS, PERIOD = 32, 4, 300, 50
METHODS: dict[str, Any] = {
    "ddp": "ddp",
    "streaming": {"name": "streaming", "outer_momentum": "auto"},
    "scheduled": {"name": "streaming", "outer_momentum": "auto", "schedule": {"fragments_per_step": 1, "delay": 1}},
}
LAYER = [(2304, 768), (2304,), (768, 768), (3072, 768), (3072,), (768, 3072), *[(768,)] * 6]
SHAPES: dict[str, list[tuple[int, ...]]] = {
    "MLP": [(128, 784), (128,), (10, 128), (10,)],
    "GPT-2": [(50257, 768), (1024, 768), *LAYER * 12, (768,), (768,)],
}


class Adapted(nn.Module):
    """A frozen matrix with an adapter of low rank."""

    def __init__(self) -> None:
        super().__init__()
        self.frozen = torch.zeros(WIDTH, WIDTH)
        self.down = nn.Parameter(torch.randn(WIDTH, RANK) / WIDTH**0.5)
        self.up = nn.Parameter(torch.zeros(RANK, WIDTH))

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs @ (self.frozen + self.down @ self.up)

    @torch.no_grad()
    def merge(self) -> None:
        """Move the adapter into the frozen matrix, and begin a new one."""
        self.frozen += self.down @ self.up
        self.down.normal_(std=WIDTH**-0.5)
        self.up.zero_()


def train(algorithm: Any, seed: int, period: int) -> float:
    """Return the test loss. Each rank merges its own adapter when it sees that the job has ended a period."""
    torch.manual_seed(seed)
    teacher = torch.randn(WIDTH, WIDTH)
    test_inputs = torch.randn(4096, WIDTH)
    model = Adapted()
    _, optimizer = decentral.wrap(model, torch.optim.AdamW(model.parameters(), 0.02), algorithm=algorithm)
    generator = torch.Generator().manual_seed(100 * (seed + 1) + decentral.rank())
    merges = 0
    for step in optimizer.steps(STEPS):
        if step // period > merges:
            merges += 1
            model.merge()
            optimizer.state.clear()
        inputs = torch.randn(64, WIDTH, generator=generator)
        optimizer.zero_grad()
        torch.autograd.backward(cross_entropy(model(inputs), (inputs @ teacher).argmax(1)))
        optimizer.step()
        sleep(0.02)  # stands for a larger model
    decentral.unwrap(model)
    return cross_entropy(model(test_inputs), (test_inputs @ teacher).argmax(1)).item()


def compare_relora() -> None:
    decentral.init()
    for name, period in [("ddp", STEPS), *((name, PERIOD) for name in METHODS)]:
        losses = [f"{train(METHODS[name], seed, period):.2f}" for seed in range(2)]
        if decentral.rank() == 0:
            print(f"{name}, a period of {period} steps: loss", *losses, flush=True)
    decentral.shutdown()


def measure_cost() -> None:
    """Print the processor time of a step's watching, beside that of one pass over the model."""
    for name, shapes in SHAPES.items():
        bounds = [0, *accumulate(map(prod, shapes))]
        layout = [Block("", shape, start) for shape, start in zip(shapes, bounds, strict=False)]
        x = torch.ones(bounds[-1])
        watch = ResetWatch(x, layout, [x.dtype] * len(layout))
        passes_s = []
        watches_s = []
        for _ in range(11):
            for phase in ResetPhase:
                began_s = thread_time()
                x.add_(1)
                passed_s = thread_time()
                watch.take_sample()
                watch.check(phase)
                watches_s.append(thread_time() - passed_s)
                passes_s.append(passed_s - began_s)
        watch_ms = 1e3 * len(ResetPhase) * median(watches_s)
        print(f"{name}, {len(x):,} elements: {watch_ms:.3f} ms per step; x += 1 takes {1e3 * median(passes_s):.3f} ms")


if __name__ == "__main__":
    {"relora": compare_relora, "cost": measure_cost}[sys.argv[1]]()
