"""Loops with Lightning's Fabric on two ranks; `test_trainers` starts them."""

import logging
import warnings
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning import Fabric
from lightning.fabric.plugins import MixedPrecision
from torch import nn
from torch.utils.data import DataLoader

import decentral
from decentral.integrations.fabric import GossipStrategy
from tests.integrations.trainers.ranks import METHODS_WITH_MEMORY, flatten, is_same_on_ranks, run_cases

INPUTS = torch.randn(48, 8, generator=torch.Generator().manual_seed(0))


class Loop:
    """Under plain DDP without `wrapping`."""

    def __init__(self, wrapping: dict[str, Any] | None, *, is_joint: bool = True, **options: Any) -> None:
        torch.manual_seed(0)
        strategy = "ddp" if wrapping is None else GossipStrategy(**wrapping)
        self.fabric = Fabric(accelerator="cpu", devices=2, strategy=strategy, **options)
        self.fabric.launch()
        model = nn.Linear(8, 2)
        if is_joint:
            self.model, self.optimizer = self.fabric.setup(model, torch.optim.AdamW(model.parameters(), lr=0.05))
        else:
            self.model = self.fabric.setup_module(model)
            self.optimizer = self.fabric.setup_optimizers(torch.optim.AdamW(self.model.parameters(), lr=0.05))
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.loader = self.fabric.setup_dataloaders(DataLoader(INPUTS, batch_size=4))
        self.state = {"model": self.model, "optimizer": self.optimizer, "scheduler": self.scheduler, "epoch": 0}

    def train_epoch(self) -> None:
        for number, x in enumerate(self.loader):
            with self.fabric.no_backward_sync(self.model, enabled=number % 2 == 0):
                self.fabric.backward((self.model(x) - x[:, :2]).square().mean())
            if number % 2:
                self.fabric.clip_gradients(self.model, self.optimizer, max_norm=1.0)
                self.optimizer.step()
                self.optimizer.zero_grad()
                self.scheduler.step()
        self.state["epoch"] += 1


def trains_as_ddp_does_with_that_algorithm() -> None:
    plain = Loop(None)
    plain.train_epoch()
    for is_joint in (True, False):
        loop = Loop({"algorithm": "ddp"}, is_joint=is_joint)
        loop.train_epoch()
        torch.testing.assert_close(flatten(loop.model), flatten(plain.model))


def saves_the_merged_model_and_resumes_exactly() -> None:
    for algorithm in (
        {"name": "diloco", "every": 2},
        {"name": "streaming", "outer_momentum": "auto", "schedule": {"pass_steps": 2}},
    ):
        straight, resumed = Loop({"algorithm": algorithm}), Loop({"algorithm": algorithm}, is_joint=False)
        straight.train_epoch()
        assert not is_same_on_ranks(flatten(straight.model))
        straight.fabric.save("half.ckpt", straight.state)
        with decentral.evaluate_averaged(straight.model):
            assert torch.equal(torch.load("half.ckpt")["model"]["weight"], straight.model.weight)
        resumed.fabric.load("half.ckpt", resumed.state)
        for loop in (straight, resumed):
            loop.train_epoch()
        assert resumed.state["epoch"] == 2
        assert torch.equal(flatten(straight.model), flatten(resumed.model))


def loads_weights_alone() -> None:
    for wrapping in METHODS_WITH_MEMORY:
        loop = Loop(wrapping)
        loop.train_epoch()
        loop.fabric.save("best.ckpt", loop.state)
        loop.fabric.save("best.ckpt", {"model": loop.model})
        assert not [*Path().glob("best.ckpt.node*")]
        loop.train_epoch()
        loop.fabric.load("best.ckpt", {"model": loop.model})
        best = torch.load("best.ckpt")["model"]["weight"]
        torch.testing.assert_close(decentral.unwrap(loop.model).weight, best, rtol=0, atol=1e-4)


def clips_under_mixed_precision() -> None:
    loop = Loop({}, plugins=MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=256)))
    first = flatten(loop.model)
    loop.train_epoch()
    assert decentral.stats(loop.optimizer)["steps"] == 3
    assert not torch.equal(flatten(loop.model), first)


def refuses_an_optimizer_that_is_not_set_up() -> None:
    fabric = Loop({}).fabric
    model = fabric.setup(nn.Linear(8, 2))
    with pytest.warns(UserWarning, match="the prepared Linear gets gradients"):
        fabric.backward(model(INPUTS).sum())
    with pytest.raises(decentral.ConfigError, match=r"pass its optimizer to fabric\.setup too"):
        torch.optim.SGD(model.parameters()).step()
    with pytest.raises(decentral.ConfigError, match="whose model is not set up"):
        fabric.setup_optimizers(torch.optim.SGD(nn.Linear(1, 1).parameters()))


if __name__ == "__main__":
    logging.getLogger("lightning").setLevel(logging.ERROR)
    warnings.simplefilter("ignore", decentral.errors.Notice)
    run_cases(
        (
            trains_as_ddp_does_with_that_algorithm,
            saves_the_merged_model_and_resumes_exactly,
            loads_weights_alone,
            clips_under_mixed_precision,
            refuses_an_optimizer_that_is_not_set_up,
        )
    )
