"""Compares loops that freeze a layer and thaw it again, under ddp and under torch's own DDP; started by torchrun."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

import decentral

FROZEN_STEPS = range(3, 5)
STEPS = 7


@dataclass(frozen=True)
class Loop:
    """A loop in which the first layer is frozen for some steps."""

    passes: int = 1
    every: int = 1
    compression: str = "none"
    clips: bool = False
    scales: bool = False
    set_to_none: bool = True
    freezes_after_forward: bool = False
    is_frozen: Callable[[int, int], bool] = lambda step, _pass: step in FROZEN_STEPS


LOOPS = {
    "plain": Loop(),
    "accumulated and clipped": Loop(passes=3, clips=True),
    "with a GradScaler": Loop(scales=True),
    "zeroed in place": Loop(set_to_none=False),
    "every": Loop(every=2),
    "compressed": Loop(compression="fp16"),
    "from the first step": Loop(passes=2, is_frozen=lambda step, _pass: step < 2),
    "within a step": Loop(passes=2, is_frozen=lambda step, number: (3, 1) <= (step, number) < (5, 1)),
    "on one rank": Loop(clips=True, is_frozen=lambda step, _pass: step in FROZEN_STEPS and decentral.rank() == 0),
    "between forward and backward": Loop(freezes_after_forward=True),
}


def build_model() -> tuple[nn.Sequential, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))
    torch.manual_seed(1 + decentral.rank())
    return model, torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.5, eps=1e-4)


def train(loop: Loop, model: nn.Module, layer: nn.Module, optimizer: Any, steps: int = STEPS) -> list[Tensor]:
    """Return the parameters after each step. torch's DDP has no `every`, so it accumulates as many passes."""
    is_torch = isinstance(model, DistributedDataParallel)
    scaler = torch.amp.GradScaler("cpu", enabled=loop.scales)
    history = []
    for step in range(steps):
        optimizer.zero_grad(loop.set_to_none)
        for number in range(loop.passes * loop.every):
            is_frozen = loop.is_frozen(step, number)
            if not (is_frozen and loop.freezes_after_forward):
                layer.requires_grad_(not is_frozen)
            loss = model(torch.randn(8, 16)).square().mean()
            layer.requires_grad_(not is_frozen)
            scaler.scale(loss / loop.every if is_torch else loss).backward()  # type: ignore[no-untyped-call]
            if not is_torch and number < loop.every - 1:
                optimizer.step()
        if loop.clips:
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        if loop.scales:
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
        history.append(parameters_to_vector(model.parameters()).detach())
    return history


def compare_with_torch(name: str, loop: Loop) -> None:
    model, optimizer = build_model()
    reference = DistributedDataParallel(model, find_unused_parameters=True)
    if loop.compression == "fp16":
        reference.register_comm_hook(None, fp16_compress_hook)
    expected = train(loop, reference, model[0], optimizer)
    model, optimizer = build_model()
    algorithm = {"name": "ddp", "every": loop.every, "compression": loop.compression}
    _, optimizer = decentral.wrap(model, optimizer, algorithm=algorithm)
    torch.testing.assert_close(train(loop, model, model[0], optimizer), expected, msg=lambda text: f"{name}: {text}")
    decentral.unwrap(model)


def check_low_rank(loop: Loop, stands_still: bool) -> None:
    """What error feedback has kept must not move a frozen layer, and its zeros must not spoil the layer's factors."""
    model, optimizer = build_model()
    _, optimizer = decentral.wrap(model, optimizer, algorithm={"name": "ddp", "compression": "low-rank", "rank": 2})
    history = train(loop, model, model[0], optimizer)
    weights = torch.stack(history)[:, : 16 * 32]
    assert torch.equal(weights[FROZEN_STEPS.start - 1], weights[FROZEN_STEPS[-1]]) == stands_still
    assert (weights[-1] - weights[-2]).abs().max() > 0.005  # more than the weight decay
    of_first_rank = history[-1].clone()
    torch.distributed.broadcast(of_first_rank, 0)
    assert torch.equal(history[-1], of_first_rank)
    decentral.unwrap(model)


decentral.init(timeout_s=30)
for case in LOOPS.items():
    compare_with_torch(*case)
check_low_rank(LOOPS["accumulated and clipped"], stands_still=True)
check_low_rank(Loop(is_frozen=lambda step, _pass: step < FROZEN_STEPS.stop), stands_still=True)
check_low_rank(LOOPS["on one rank"], stands_still=False)
print("all equal", flush=True)  # noqa: T201
