"""Tensors that stay each rank's own under ddp, as under torch's own DDP; started by torchrun."""

import warnings
from collections.abc import Iterable
from contextlib import nullcontext
from copy import deepcopy
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import decentral
from decentral.integrations.trainers.node_state import dump_node_state, load_node_state

IGNORED = ["expert.weight", "expert.bias", "idle.weight", "idle.bias", "total"]


class Experts(nn.Module):
    """A shared layer, and a buffer and two experts that DDP is to ignore. No pass uses the second expert."""

    total: Tensor

    def __init__(self, width: int) -> None:
        super().__init__()
        self.expert = nn.Linear(4, width)
        self.idle = nn.Linear(4, width)
        self.shared = nn.Linear(4, 4)
        self.register_buffer("total", torch.randn(width))
        self.register_buffer("offset", torch.randn(4))
        self._ddp_params_and_buffers_to_ignore = IGNORED

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.expert(self.shared(inputs + self.offset))
        self.total += outputs.detach().mean(0)
        return outputs


def build(width: int = 3) -> tuple[Experts, nn.Module, Any]:
    """Return a model, a head outside it, and the optimizer of both. Their values differ by rank."""
    torch.manual_seed(dist.get_rank())
    model = Experts(width)
    head = nn.Linear(width, 1)
    return model, head, torch.optim.AdamW([*model.parameters(), *head.parameters()], lr=0.1, weight_decay=0.5, eps=0.1)


def compute_loss(model: nn.Module, head: nn.Module) -> Any:
    return head(model(torch.randn(8, 4))).square().mean()


def train(model: nn.Module, head: nn.Module, optimizer: Any, steps: Iterable[int], passes: int = 1) -> None:
    for _ in steps:
        optimizer.zero_grad()
        for _ in range(passes):
            (compute_loss(model, head) / passes).backward()
        optimizer.step()


def copy_local_state(model: Experts, head: nn.Module, optimizer: Any) -> list[Any]:
    parameters = [*model.expert.parameters(), *head.parameters()]
    return deepcopy([model.total, *parameters, *(optimizer.state[parameter] for parameter in parameters)])


def compare_with_torch(*, every: int = 1, width: int = 3) -> None:
    """Ignored tensors are neither overwritten by rank 0's nor averaged, and an optimizer with a head is accepted."""
    model, head, optimizer = build(width)
    train(DistributedDataParallel(model), head, optimizer, range(4), passes=every)
    expected = [model.state_dict(), head.state_dict()]
    model, head, optimizer = build(width)
    _, optimizer = decentral.wrap(model, optimizer, algorithm={"name": "ddp", "every": every}, buffers="average")
    train(model, head, optimizer, range(4 * every))
    decentral.unwrap(model)
    torch.testing.assert_close([model.state_dict(), head.state_dict()], expected)


def check_steps_without_a_gradient() -> None:
    """A rank that skips a step, or is in `finish_steps`, neither applies its last gradient again nor gets a copy."""
    model, head, optimizer = build()
    _, optimizer = decentral.wrap(model, optimizer, algorithm="ddp")
    expected = []
    with nullcontext() if dist.get_rank() else pytest.warns(UserWarning, match="an iteration"):
        for step in optimizer.steps(3):
            if step < 2 or dist.get_rank():
                train(model, head, optimizer, range(1))
                expected = copy_local_state(model, head, optimizer)
    if dist.get_rank():
        train(model, head, optimizer, range(2))
        expected = copy_local_state(model, head, optimizer)
    decentral.finish_steps(model)
    torch.testing.assert_close(copy_local_state(model, head, optimizer), expected, rtol=0, atol=0)
    decentral.unwrap(model)


def check_node_state() -> None:
    """A trainer's own checkpoint has only rank 0's experts, so each node's file must have the node's."""
    model, head, optimizer = build()
    _, optimizer = decentral.wrap(model, optimizer, algorithm="ddp")
    train(model, head, optimizer, range(2))
    expected = copy_local_state(model, head, optimizer)
    saved = deepcopy(dump_node_state(model, 2))
    train(model, head, optimizer, range(2))
    assert load_node_state(model, saved, "a checkpoint")
    torch.testing.assert_close(copy_local_state(model, head, optimizer), expected, rtol=0, atol=0)
    decentral.unwrap(model)


warnings.filterwarnings("error", "nodes do not exchange")
decentral.init(timeout_s=30)
compare_with_torch()
compare_with_torch(every=2)
compare_with_torch(width=2 + dist.get_rank())
check_steps_without_a_gradient()
check_node_state()
print("all equal", flush=True)  # noqa: T201
