"""Wrapped loops that go on without a dead node."""

from dataclasses import dataclass, replace
from threading import Event
from time import sleep

import pytest
import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import ExponentialLR, MultiStepLR

from decentral.config.registry import METHODS, class_of
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from decentral.runtime.survival.protocol.liveness import Liveness
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.laws.methods import build_wrap_arguments
from tests.integrations.loop.registry_script import REFUSALS

SURVIVING = [name for name in METHODS if name not in {"ddp", *REFUSALS} and class_of(name).survives]
EPOCH, KILLED = 10, 1


class KilledError(Exception):
    """Stands for `kill -9`."""


@dataclass
class Counter:
    epochs: int = 0

    def state_dict(self) -> dict[str, int]:
        return {"epochs": self.epochs}

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        self.epochs = state_dict["epochs"]


@dataclass
class Outcome:
    average: Tensor
    frozen: Tensor
    losses: list[float]  # after each epoch
    rate: float
    epochs: int
    steps: list[int]


def run_script(
    world: World, name: str, have_gone_on: Event, is_back: Event, device: str, dies: bool, saved_epoch: int | None
) -> Outcome:
    """Train in epochs, with an evaluation after each, four of them or until the killed rank is back."""
    session = Session(world)
    generator = torch.Generator().manual_seed(world.rank + 10 * world.returns)
    model = nn.Linear(6, 1)
    model.bias.requires_grad_(False).uniform_(-0.01, 0.01, generator=generator)
    model.to(device)
    arguments = build_wrap_arguments(name)
    _, optimizer = session.wrap(model, torch.optim.SGD([model.weight], 0.03), **arguments)
    wrapped, counter, steps, losses = session.find_wrapped(model), Counter(), [], []
    scheduler = ExponentialLR(optimizer, 0.999)
    optimizer.register_state(counter=counter, unused=MultiStepLR(torch.optim.SGD([torch.zeros(1)], 0.1), [3]))

    def compute_loss(inputs: Tensor) -> Tensor:
        loss: Tensor = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
        return loss

    try:
        for epoch in range(saved_epoch if saved_epoch and world.returns else 0, 1000):
            for step in optimizer.steps(EPOCH, scheduler=scheduler, epoch=saved_epoch and epoch):
                if dies and epoch >= 1:
                    raise KilledError
                inputs = torch.randn(16, 6, generator=generator).to(device)
                optimizer.zero_grad()
                optimizer.step(lambda inputs=inputs: compute_loss(inputs).backward())  # type: ignore[misc, no-untyped-call]
                steps.append(step)
                if step >= EPOCH + EPOCH // 2:
                    have_gone_on.set()
                if epoch and not (world.returns or is_back.is_set()):
                    sleep(0.01)  # leave the processor to the rank that comes back
            counter.epochs += 1
            with wrapped.use_average(20.0), torch.no_grad():
                average = model.weight.cpu().clone()
                losses.append(float(compute_loss(torch.eye(6).to(device))))
            if optimizer.loop.is_behind:
                continue
            if world.returns and steps:  # the others may have taken all steps of an asynchronous epoch
                is_back.set()
            has_all = wrapped.driver.gather({world.rank: [float(is_back.is_set())]})
            if epoch >= 3 and all(row[0] != 0 for row in has_all):
                break
    except KilledError:
        assert wrapped.driver.membership is not None
        wrapped.driver.membership.leave("it was killed")
        wrapped.driver.close(graceful=False)
        wrapped.replica.end("it was killed")  # so that the session reports no end in peace
        session.close()
        Liveness(world.store).declare_dead(world.rank)  # as its supervisor does
        raise
    session.close()
    return Outcome(average, model.bias.cpu(), losses, scheduler.get_last_lr()[0], counter.epochs, steps)


def check_survival(name: str, device: str, wire: str, saved_epoch: int | None = None) -> None:
    """With `saved_epoch`, loops name their epochs, and the restarted script begins at that one."""
    have_gone_on, is_back = Event(), Event()

    def work(world: World) -> Outcome | None:
        # Ranks that wait for each other in the backward pass cannot share a GPU's one thread for it.
        torch.autograd.set_multithreading_enabled(not class_of(name).uses_torch_ddp)
        try:
            return run_script(world, name, have_gone_on, is_back, device, world.rank == KILLED, saved_epoch)
        except KilledError:
            assert have_gone_on.wait(60)
        return run_script(replace(world, returns=True), name, have_gone_on, is_back, device, False, saved_epoch)

    first, *others = [outcome for outcome in on_ranks(3, work, wire=wire, survive=True) if outcome]
    assert len(others) == 2
    assert first.losses[-1] < max(first.losses[0], 0.05)  # from about 1; the rank dies in the second epoch
    assert first.rate == pytest.approx(0.03 * 0.999 ** (EPOCH * first.epochs))
    for outcome in others:
        assert torch.equal(outcome.average, first.average)
        assert torch.equal(outcome.frozen, first.frozen)
        assert (outcome.rate, outcome.epochs) == (pytest.approx(first.rate), first.epochs)
    assert others[0].steps[0] >= EPOCH
