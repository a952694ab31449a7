"""Recipes that gossip changes, trained with `tree_hook` and with DDP alone."""

import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss, softplus

from decentral import TreeState
from tests.integrations.tree_hook_ranks import add_hook, assert_same_on_ranks, gather, list_cases, run_cases


def build_network(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, 40), nn.ELU(), nn.Linear(40, 40), nn.ELU(), nn.Linear(40, outputs))


def descend(optimizer: torch.optim.Optimizer, loss: Tensor) -> None:
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def train_classifier(state: Any, build_optimizer: Callable[[Any], torch.optim.Optimizer]) -> float:
    """Return the share of the first test loss that is left."""
    torch.manual_seed(0)
    teacher = torch.randn(12, 6)
    test = torch.randn(1000, 12)
    model = add_hook(build_network(12, 6), state)
    optimizer = build_optimizer(model.parameters())
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 120)
    first = cross_entropy(model.module(test), (test @ teacher).argmax(1)).item()
    torch.manual_seed(1 + dist.get_rank())
    for _ in range(120):
        inputs = torch.randn(8, 12)
        descend(optimizer, cross_entropy(model(inputs), (inputs @ teacher).argmax(1)))
        schedule.step()
    return cross_entropy(model.module(test), (test @ teacher).argmax(1)).item() / first


def check_optimizers_that_normalize_their_gradients() -> None:
    for build_optimizer in (lambda values: torch.optim.Adafactor(values, 0.03), torch.optim.RMSprop):
        plain, hooked = (train_classifier(state, build_optimizer) for state in (None, TreeState("star")))
        assert hooked < 1.1 * plain < 0.4, (plain, hooked)


def train_adversaries(build_state: Callable[[], Any], *, discards: bool = False) -> float:
    """Return how far the generator's mean is from that of the data, on average over the last steps."""
    torch.manual_seed(0)
    center = torch.tensor([2.0, -1.0])
    generator, critic = (add_hook(build_network(2, outputs), build_state()) for outputs in (2, 1))
    optimizers = [torch.optim.Adam(model.parameters(), 2e-3, betas=(0.0, 0.99)) for model in (generator, critic)]
    noise = torch.randn(500, 2)
    torch.manual_seed(1 + dist.get_rank())
    distances = []
    for _ in range(150):
        real = (center + 0.5 * torch.randn(32, 2)).requires_grad_()
        scores = critic(torch.cat([real, generator.module(torch.randn(32, 2)).detach()]))
        (slopes,) = torch.autograd.grad(scores[:32].sum(), real, create_graph=True)
        descend(optimizers[1], (softplus(-scores[:32]) + softplus(scores[32:]) + slopes.square()).mean())
        critic.requires_grad_(discards)
        judge = critic if discards else critic.module
        descend(optimizers[0], softplus(-judge(generator(torch.randn(32, 2)))).mean())
        critic.requires_grad_(True)
        distances.append((generator.module(noise).mean(0) - center).norm().item())
    return sum(distances[-50:]) / 50


def check_adversaries_without_momentum_and_with_a_gradient_penalty() -> None:
    warnings.filterwarnings("ignore", "Grad strides do not match")  # of the penalty, also without the hook
    plain, hooked = (train_adversaries(build_state) for build_state in (lambda: None, lambda: TreeState("star")))
    assert hooked < 1.5 * plain < 0.7, (plain, hooked)


def check_adversaries_whose_critic_discards_the_gradient_of_the_generators_step() -> None:
    warnings.filterwarnings("ignore", "Grad strides do not match")
    rounded, factorized = (train_adversaries(partial(TreeState, "star", bits), discards=True) for bits in (2, 0.5))
    assert factorized < 1.5 * rounded < 0.7, (rounded, factorized)


def check_all_ranks_skip_a_step_by_its_gradient_norm() -> None:
    model = add_hook(build_network(5, 1), TreeState("star", 2))
    optimizer = torch.optim.AdamW(model.parameters())
    skipped = []
    for step in range(8):
        inputs = torch.randn(4, 5) * (torch.nan if (step, dist.get_rank()) == (3, 2) else 1)
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        if nn.utils.clip_grad_norm_(model.parameters(), 1.0).isfinite():
            optimizer.step()
        else:
            skipped.append(step)
    assert skipped == [3], skipped


def check_ignored_parameters_and_those_outside_the_model_stay_local() -> None:
    torch.manual_seed(dist.get_rank())
    network = nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 6, bias=False))
    network._ddp_params_and_buffers_to_ignore = ["1.weight"]
    head = nn.Linear(6, 2)
    truth = torch.randn(6, 2)
    model = add_hook(network, TreeState("star"))
    optimizer = torch.optim.Adam([*network.parameters(), *head.parameters()], 0.03)
    for _ in range(120):
        inputs = torch.randn(32, 6)
        loss = mse_loss(head(model(inputs)), inputs @ truth)
        descend(optimizer, loss)
    assert loss < 0.05, loss
    assert_same_on_ranks([*network[0].parameters()])
    assert len(gather([network[1].weight]).unique(dim=0)) == dist.get_world_size()


def check_buffers_are_those_of_rank_zero() -> None:
    model = add_hook(nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)), TreeState("star"))
    for _ in range(3):
        model(torch.randn(8, 3) + dist.get_rank()).square().mean().backward()
    model.eval()(torch.ones(1, 3))
    assert model.module[1].running_mean.any()
    assert_same_on_ranks([*model.buffers()])


if __name__ == "__main__":
    run_cases(list_cases(globals()))
