"""Compares loops that `decentral.wrap` makes train by ddp with DistributedDataParallel itself; started by torchrun."""

from contextlib import nullcontext
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD

import decentral
from decentral.errors import ConfigError


class Branches(nn.Module):
    """Only rank 1 uses the second branch, and nobody the third."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.third = (nn.Linear(16, 4) for _ in range(3))

    def forward(self, inputs: Tensor) -> Tensor:
        out: Tensor = self.first(inputs)
        return out + self.second(inputs) if decentral.rank() else out


def make(normalized: bool = False) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 32), nn.BatchNorm1d(32) if normalized else nn.Tanh(), nn.Linear(32, 4))


def train(model: nn.Module, optimizer: Any, passes: int = 1, steps: int = 6, no_sync: Any = nullcontext) -> None:
    """Take steps, each with the gradients of several passes."""
    draw = torch.Generator().manual_seed(decentral.rank())
    for number in range(steps * passes):
        is_last = (number + 1) % passes == 0
        with nullcontext() if is_last else no_sync():
            (model(torch.randn(8, 16, generator=draw)).square().mean() / passes).backward()
        if is_last:
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            optimizer.zero_grad()


def is_alike(model: nn.Module) -> bool:
    """Whether all ranks have the same parameters."""
    vector = nn.utils.parameters_to_vector(model.parameters()).detach()
    highest, lowest = vector.clone(), vector.clone()
    dist.all_reduce(highest, dist.ReduceOp.MAX)
    dist.all_reduce(lowest, dist.ReduceOp.MIN)
    return torch.equal(highest, lowest)


def compare_with_ddp() -> None:
    for normalized, passes in ((False, 1), (True, 1), (False, 3)):
        plain, model = make(normalized), make(normalized)
        ddp = DistributedDataParallel(plain)
        train(ddp, SGD(plain.parameters(), lr=0.1, momentum=0.9), passes, no_sync=ddp.no_sync)
        train(*decentral.wrap(model, SGD(model.parameters(), lr=0.1, momentum=0.9), algorithm="ddp"), passes)
        for ours, theirs in zip(model.state_dict().values(), plain.state_dict().values(), strict=True):
            # In the first step, ours averages after each pass, and so adds in another order.
            assert torch.equal(ours, theirs) if passes == 1 else torch.allclose(ours, theirs, atol=1e-6)


def compare_uneven_accumulation() -> None:
    """Gradients are averaged before clipping, also with fewer passes than in the last step or unused parameters."""
    for build in (make, Branches):
        results = []
        for is_wrapped in (False, True):
            torch.manual_seed(0)
            model: nn.Module = build()
            optimizer: Any = SGD(model.parameters(), lr=1)
            if is_wrapped:
                model, optimizer = decentral.wrap(model, optimizer, algorithm="ddp")
            else:
                model = DistributedDataParallel(model, find_unused_parameters=build is Branches)
            torch.manual_seed(1 + decentral.rank())
            norms = []
            for passes in (3, 3, 1, 2, 4, 2):
                optimizer.zero_grad()
                for _ in range(passes):
                    model(torch.randn(2, 16)).square().mean().backward()
                norms.append(nn.utils.clip_grad_norm_(model.parameters(), 0.1))
                optimizer.step()
            results.append([*norms, *model.parameters()])
        torch.testing.assert_close(*results)


def check_loading() -> None:
    """Weights that one rank loads before the first step are those of all."""
    model = make()
    model, optimizer = decentral.wrap(model, SGD(model.parameters(), lr=0.0), algorithm="ddp")
    if decentral.rank() == 1:
        model.load_state_dict({name: torch.ones_like(value) for name, value in model.state_dict().items()})
    train(model, optimizer)
    assert all((parameter == 1).all() for parameter in model.parameters())


def check_unused_parameters() -> None:
    torch.manual_seed(0)
    model = Branches()
    second, third = model.second.weight.detach().clone(), model.third.weight.detach().clone()
    train(*decentral.wrap(model, SGD(model.parameters(), lr=0.1, weight_decay=0.1), algorithm="ddp"))
    assert is_alike(model)
    assert not torch.equal(model.second.weight, second)
    assert torch.equal(model.third.weight, third)


def check_first_step_with_fewer_gradients() -> None:
    """One rank waits in its backward pass for the other, which averages only in its step."""
    model = nn.ModuleList([nn.Linear(2, 1), nn.Linear(2, 1)])
    _, optimizer = decentral.wrap(model, SGD(model.parameters(), lr=0.1), algorithm="ddp")
    torch.stack([layer(torch.ones(2)) for layer in model[: 1 + decentral.rank()]]).sum().backward()  # type: ignore[no-untyped-call]
    optimizer.step()
    assert is_alike(model)


def check_gradients_that_one_rank_reads() -> None:
    """It waits for the last pass of the other, and cannot add further gradients to their mean."""
    model = make()
    model, optimizer = decentral.wrap(model, SGD(model.parameters(), lr=0.1), algorithm="ddp")
    train(model, optimizer, passes=2, steps=2)
    model(torch.ones(1, 16)).sum().backward()
    if decentral.rank() == 0:
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    with pytest.raises(ConfigError, match="only some ranks read") if decentral.rank() == 0 else nullcontext():
        model(torch.ones(1, 16)).sum().backward()


def check_join() -> None:
    model = make(normalized=True)
    model, optimizer = decentral.wrap(model, SGD(model.parameters(), lr=0.1), algorithm="ddp")
    for _ in range(2):
        train(model, optimizer, steps=3 + 2 * decentral.rank())
        decentral.finish_steps(model)
        assert is_alike(model)
    assert decentral.state_dict(optimizer)["round"] == 10
    with decentral.evaluate_averaged(model):
        assert is_alike(model)


def check_join_without_a_step() -> None:
    """Without buffers, the other rank waited in its second forward pass for new buckets, unseen by the joined one."""
    model = make()
    model, optimizer = decentral.wrap(model, SGD(model.parameters(), lr=0.1), algorithm="ddp")
    train(model, optimizer, steps=3 * decentral.rank())
    decentral.finish_steps(model)
    assert is_alike(model)


def check_compression() -> None:
    for compression in ("bf16", "fp16", "low-rank"):
        model = make()
        train(*decentral.wrap(model, SGD(model.parameters(), lr=0.1), algorithm="ddp", compression=compression))
        assert is_alike(model)


def skip_passes(ranks: tuple[int, ...], *, after_backward: bool, clips: bool) -> nn.Module:
    """Train a model whose third and fifth pass some ranks skip; after the backward pass it has spoiled gradients."""
    model = Branches()
    _, optimizer = decentral.wrap(model, torch.optim.AdamW(model.parameters()), algorithm="ddp")
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    for step in optimizer.steps(6):
        is_bad = step in (2, 4) and decentral.rank() in ranks
        optimizer.zero_grad()
        loss = model(torch.randn(8, 16) + decentral.rank()).square().mean()
        if is_bad and not after_backward:
            continue
        (loss * (torch.nan if is_bad else 1.0)).backward()
        if is_bad:
            continue
        if clips:
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        scheduler.step()
    return model


def check_skipped_passes() -> None:
    assert is_alike(skip_passes((0,), after_backward=False, clips=False))
    assert is_alike(skip_passes((1,), after_backward=False, clips=False))
    assert is_alike(skip_passes((0, 1), after_backward=False, clips=True))
    assert is_alike(skip_passes((0, 1), after_backward=True, clips=True))


def check_refused_skips() -> None:
    """Rank 0 skips the last step alone, in ways that would leave it another model than rank 1."""
    for after_backward, reason in ((False, "clips or scales"), (True, "skip before backward")):
        model = make()
        _, optimizer = decentral.wrap(model, SGD(model.parameters(), lr=0.1), algorithm="ddp")
        with nullcontext() if decentral.rank() else pytest.raises(ConfigError, match=reason):
            for step in optimizer.steps(2):
                if step == 0 or decentral.rank():
                    train(model, optimizer, steps=1)
                elif after_backward:
                    model(torch.ones(16)).sum().backward()
        dist.barrier()


def check_recovery_of_error_feedback() -> None:
    model = make()
    good_weights = make().state_dict()
    _, optimizer = decentral.wrap(model, SGD(model.parameters(), lr=0.1), algorithm="ddp", compression="low-rank")
    train(model, optimizer)
    next(model.parameters()).data.fill_(torch.nan)
    train(model, optimizer)
    model.load_state_dict(good_weights)
    train(model, optimizer)
    assert is_alike(model)  # which numbers that are not finite are not
    for step in optimizer.steps(3):
        if step % 3 == 0:
            (model(torch.ones(16)).sum() * torch.nan).backward()
            optimizer.zero_grad()
        else:
            train(model, optimizer, steps=1)
    assert is_alike(model)


def check_thawing() -> None:
    model = make()
    model[0].requires_grad_(False)
    _, optimizer = decentral.wrap(model, SGD(model.parameters(), lr=0.1), algorithm="ddp")
    train(model, optimizer, steps=5)
    model[0].requires_grad_(True)
    with pytest.raises(ConfigError, match="unfrozen after"):
        train(model, optimizer, steps=1)


decentral.init()
compare_with_ddp()
compare_uneven_accumulation()
check_loading()
check_unused_parameters()
check_first_step_with_fewer_gradients()
check_gradients_that_one_rank_reads()
check_join()
check_join_without_a_step()
check_compression()
check_skipped_passes()
check_refused_skips()
check_recovery_of_error_feedback()
check_thawing()
print("all equal", flush=True)  # noqa: T201
