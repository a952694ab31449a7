"""The Trainer of Lightning on two ranks; `test_trainers` starts them."""

import logging
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import product
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from lightning.pytorch.callbacks import BackboneFinetuning, EarlyStopping, LearningRateFinder, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import MixedPrecision
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset

import decentral
from decentral.integrations.lightning import GossipStrategy
from tests.integrations.trainers.ranks import (
    METHODS_WITH_MEMORY,
    check_shares,
    flatten,
    forbid_collectives,
    is_older,
    is_same_on_ranks,
    run_cases,
)

INPUTS = torch.randn(48, 8, generator=torch.Generator().manual_seed(0))
QUIET = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "enable_checkpointing": False}
HAS_RESCUE = not is_older("lightning", "2.6")
"""Whether ModelCheckpoint can save at an exception."""


class Regression(lightning.LightningModule):
    def __init__(self, lr: float = 0.01) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers, self.lr, self.norms = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 2)), lr, []

    def training_step(self, x: Tensor, _: int) -> Tensor:
        return (self.layers(x) - x[:, :2]).square().mean()

    def validation_step(self, x: Tensor, number: int) -> None:
        assert is_same_on_ranks(flatten(self))
        self.log("loss", self.training_step(x, number), sync_dist=True)

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.parameters(), lr=self.lr)


def choose_strategy(algorithm: Any) -> GossipStrategy | str:
    """Return the strategy of an algorithm; for None, Lightning's own DDP."""
    return "ddp" if algorithm is None else GossipStrategy(algorithm=algorithm, buffers="average")


def fit(model: Regression, algorithm: Any, epochs: int = 1, resume: Any = None, **options: Any) -> lightning.Trainer:
    strategy = choose_strategy(algorithm)
    options = QUIET | {"devices": torch.distributed.get_world_size()} | options
    trainer = lightning.Trainer(accelerator="cpu", strategy=strategy, max_epochs=epochs, **options)
    trainer.fit(model, DataLoader(INPUTS, batch_size=4), DataLoader(INPUTS, batch_size=12), ckpt_path=resume)
    return trainer


def resumes_exactly_and_fits_again() -> None:
    for algorithm in ("dsgd", {"name": "diloco", "every": 4}):
        straight, after_fit, within_fit = Regression(), Regression(), Regression()
        fit(straight, algorithm, 2)
        keeper = ModelCheckpoint(".", save_last="link", enable_version_counter=False)
        fit(Regression(), algorithm, callbacks=[keeper], enable_checkpointing=True).save_checkpoint("half.ckpt")
        fit(after_fit, algorithm, 2, "half.ckpt")
        fit(within_fit, algorithm, 2, "last.ckpt")
        for resumed in (after_fit, within_fit):
            torch.testing.assert_close(resumed.state_dict(), straight.state_dict(), rtol=0, atol=0)
        fit(straight, algorithm)
        assert not torch.equal(flatten(straight), flatten(after_fit))
        assert is_same_on_ranks(flatten(straight))


def saves_the_merged_model_and_logs() -> None:
    model, keeper = Regression(), ModelCheckpoint("kept", monitor="loss")
    options = {"callbacks": [keeper], "enable_checkpointing": True, "logger": CSVLogger("logs"), "log_every_n_steps": 5}
    fit(model, "streaming", 3, **options)
    saved = torch.load(keeper.best_model_path)
    assert saved["epoch"] == 2
    torch.testing.assert_close(saved["state_dict"], model.state_dict())
    assert sorted(path.suffix for path in Path("kept").iterdir()) == [".ckpt", ".node0", ".node1"]
    assert "decentral/bytes_sent" in next(Path("logs").rglob("metrics.csv")).read_text()


def keeps_the_best_model() -> None:
    """The highest loss counts as the best, so the best checkpoint is far from the last weights."""
    for number, (wrapping, by_trainer) in enumerate(product(METHODS_WITH_MEMORY, (True, False))):
        model = Regression()
        keeper = ModelCheckpoint(f"kept{number}", monitor="loss", mode="max")
        options = QUIET | {"callbacks": [keeper], "enable_checkpointing": True, "max_epochs": 3}
        strategy = GossipStrategy(buffers="average", **wrapping)
        trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy=strategy, **options)
        held_out = DataLoader(INPUTS, batch_size=12)
        trainer.fit(model, DataLoader(INPUTS, batch_size=4), held_out)
        best = torch.load(keeper.best_model_path)
        assert best["epoch"] == 0
        if not by_trainer:
            model.load_state_dict(best["state_dict"])
        (metrics,) = trainer.validate(model, held_out, ckpt_path="best" if by_trainer else None, verbose=False)
        assert metrics["loss"] == keeper.best_model_score, wrapping
        torch.testing.assert_close(model.state_dict(), best["state_dict"], rtol=0, atol=0)
        torch.testing.assert_close(decentral.unwrap(model).state_dict(), best["state_dict"], rtol=0, atol=0)


def stops_early() -> None:
    stopping = EarlyStopping("loss", min_delta=10, patience=2)
    assert fit(Regression(), "streaming", 9, callbacks=[stopping]).current_epoch == 3


class Overflowing(Regression):
    def training_step(self, x: Tensor, number: int) -> Tensor:
        return super().training_step(x, number) * (torch.inf if (self.global_rank, number) == (1, 2) else 1)

    def configure_gradient_clipping(self, *arguments: Any, **options: Any) -> None:
        super().configure_gradient_clipping(*arguments, **options)
        self.norms.append(float(nn.utils.get_total_norm([each.grad for each in self.parameters()])))


def clips_under_mixed_precision() -> None:
    scaled = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=64))
    for options in ({"precision": "bf16-mixed"}, {"precision": "bf16-true"}, {"plugins": [scaled]}):
        model = Overflowing() if "plugins" in options else Regression()
        trainer = fit(model, "dsgd", gradient_clip_val=0.1, limit_val_batches=0, **options)
        assert decentral.stats(trainer.optimizers[0])["steps"] == 6
        assert flatten(model).isfinite().all()
    assert 0.099 < model.norms[0] < 0.101


class TwoOptimizers(Regression):
    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, x: Tensor, number: int) -> Any:
        self.zero_grad()
        self.manual_backward(super().training_step(x, number))
        for optimizer in self.optimizers():
            optimizer.step()

    def configure_optimizers(self) -> Any:
        return [torch.optim.AdamW(part.parameters(), lr=self.lr) for part in (self.layers[:2], self.layers[2])]


def takes_two_optimizers() -> None:
    one, two = Regression(), TwoOptimizers()
    fit(one, "dsgd", 2, limit_val_batches=0)
    fit(TwoOptimizers(), "dsgd", limit_val_batches=0).save_checkpoint("half.ckpt")
    fit(two, "dsgd", 2, "half.ckpt", limit_val_batches=0)
    assert torch.equal(flatten(one), flatten(two))


class Listing(Regression):
    """Lists the numbers of its samples, and forbids collectives from its first step to its last."""

    def __init__(self) -> None:
        super().__init__()
        self.epochs: list[list[int]] = [[], [], []]
        self.forbidding = ExitStack()

    def training_step(self, numbers: Tensor, batch_number: int) -> Tensor:
        if self.global_step == 0:
            self.forbidding.enter_context(forbid_collectives())
        self.epochs[self.current_epoch] += numbers.tolist()
        if self.global_step == self.trainer.max_steps - 1:
            self.forbidding.close()
        return super().training_step(INPUTS[numbers], batch_number)


def shuffles_without_meeting() -> None:
    model = Listing()
    torch.manual_seed(decentral.rank())
    strategy = GossipStrategy(algorithm="streaming", buffers="average")
    trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy=strategy, max_steps=9, **QUIET)
    trainer.fit(model, DataLoader(torch.arange(24), batch_size=4, shuffle=True))
    check_shares(model.epochs, 24)


class Thawing(Regression):
    """Unfreezes its first layer after a step, and trains it by an optimizer that Lightning does not know."""

    def configure_optimizers(self) -> Any:
        self.layers[0].requires_grad_(False)
        return torch.optim.AdamW(self.layers[1:].parameters())

    def on_train_batch_end(self, *_: Any) -> None:
        torch.optim.SGD(self.layers[0].requires_grad_().parameters()).step()


def names_what_no_configured_optimizer_trains() -> None:
    with pytest.raises(decentral.ConfigError, match=r"another optimizer, SGD, .*: layers\.0\.weight"):
        fit(Thawing(), "dsgd", limit_val_batches=0)


def finds_a_learning_rate() -> None:
    """DDP is the oracle: Lightning 2.4 leaves out two steps after the search, and does not apply the rate."""
    results = []
    for algorithm in (None, "dsgd", {"name": "streaming", "schedule": "auto"}, "streaming"):
        model = Regression()
        first = flatten(model)
        trainer = fit(model, algorithm, 4, callbacks=[LearningRateFinder(1e-4, 0.1, num_training_steps=20)])
        results.append((trainer.global_step, trainer.optimizers[0].param_groups[0]["lr"] == model.lr))
        assert model.lr != 0.01
        assert is_same_on_ranks(flatten(model))
        assert not torch.equal(flatten(model), first)
    assert results[1:] == results[:1] * 3, results
    if not is_older("lightning", "2.6"):
        assert results[0] == (24, True)


class Recording(Regression):
    """Notes the samples of its steps, and sends itself SIGTERM in one of them."""

    def __init__(self, last_step: int = -1) -> None:
        super().__init__()
        self.seen: list[list[float]] = []
        self.last_step = last_step

    def training_step(self, x: Tensor, number: int) -> Tensor:
        if self.training:
            self.seen.append(x[:, 0].tolist())
        if self.training and self.global_step == self.last_step:
            os.kill(os.getpid(), signal.SIGTERM)
        return super().training_step(x, number)

    def validation_step(self, x: Tensor, number: int) -> None:
        self.log("loss", -float(self.global_step))


class Stream(IterableDataset[Tensor]):
    def __iter__(self) -> Iterator[Tensor]:
        return iter(INPUTS[decentral.rank() :: 2])


def saves_and_resumes_as_under_ddp() -> None:
    def train(algorithm: Any, data: Any, saving: dict[str, Any], folder: str, resume: Any = None) -> list[list[float]]:
        saving = dict(saving)
        model = Recording(saving.pop("last_step", -1))
        strategy = choose_strategy(algorithm)
        options = QUIET | {"enable_checkpointing": True, "callbacks": [ModelCheckpoint(folder, **saving)]}
        trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy=strategy, max_epochs=2, **options)
        with suppress(SystemExit):
            trainer.fit(model, DataLoader(data, batch_size=4), DataLoader(INPUTS, batch_size=12), ckpt_path=resume)
        torch.distributed.barrier()
        return model.seen

    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # this forked rank has the handler of its launcher
    all_kept = {"save_top_k": -1}
    at_sigterm = all_kept | {"save_on_exception": True, "last_step": 8}
    savings = [all_kept, all_kept | {"every_n_train_steps": 5}, {"monitor": "loss", "save_top_k": 2}]
    for number, (data, saving) in enumerate(product((INPUTS, Stream()), [*savings, at_sigterm][: 3 + HAS_RESCUE])):
        results = []
        for kind, algorithm in enumerate((None, "streaming", {"name": "streaming", "schedule": "auto"})):
            folder = f"kept{number}-{kind}"
            seen = train(algorithm, data, saving, folder)
            files = sorted(Path(folder).glob("*.ckpt"))
            resumed = [train(algorithm, data, {"save_top_k": 0}, "none", file) for file in files]
            results.append(([file.name for file in files], seen, resumed))
        assert results[0][0], saving
        assert results[1:] == results[:1] * 2, (saving, [names for names, *_ in results])


def refuses_to_unfreeze_layers_at_the_start() -> None:
    model = Regression()
    model.backbone = model.layers[0]
    with pytest.raises(decentral.ConfigError, match="found BackboneFinetuning, which unfreezes"):
        fit(model, "dsgd", callbacks=[BackboneFinetuning(10)])


if __name__ == "__main__":
    logging.getLogger("lightning").setLevel(logging.ERROR)
    run_cases(
        (
            resumes_exactly_and_fits_again,
            saves_the_merged_model_and_logs,
            keeps_the_best_model,
            stops_early,
            finds_a_learning_rate,
            saves_and_resumes_as_under_ddp,
            refuses_to_unfreeze_layers_at_the_start,
            clips_under_mixed_precision,
            takes_two_optimizers,
            shuffles_without_meeting,
            names_what_no_configured_optimizer_trains,
        )
    )
