"""Loops with accelerate on two ranks; `test_trainers` starts them."""

from collections.abc import Iterator
from itertools import chain, islice, product, repeat
from pathlib import Path
from time import sleep
from typing import Any

import pytest
import torch
from accelerate import Accelerator, skip_first_batches
from accelerate.tracking import GeneralTracker
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler

import decentral
from decentral.integrations.accelerate import wrap_accelerator
from tests.integrations.trainers.ranks import (
    METHODS_WITH_MEMORY,
    check_shares,
    flatten,
    forbid_collectives,
    is_same_on_ranks,
    run_cases,
)

INPUTS = torch.randn(48, 8, generator=torch.Generator().manual_seed(0))


class Recorder(GeneralTracker):
    name, requires_logging_directory, tracker = "recorder", False, None

    def __init__(self) -> None:
        self.logs: list[dict[str, float]] = []

    def log(self, values: dict[str, float], step: int | None = None) -> None:
        self.logs.append(values)


class Loop:
    def __init__(self, algorithm: Any, **arguments: Any) -> None:
        torch.manual_seed(0)
        self.recorder, model = Recorder(), nn.Linear(8, 2)
        self.accelerator = Accelerator(cpu=True, mixed_precision="bf16", gradient_accumulation_steps=2)
        self.accelerator.trackers = [self.recorder]
        wrap_accelerator(self.accelerator, algorithm=algorithm, **arguments)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
        parts = (
            optimizer,
            model,
            DataLoader(INPUTS, batch_size=4),
            torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
        )
        self.optimizer, self.model, self.loader, self.scheduler = self.accelerator.prepare(*parts)

    def train_epoch(self) -> None:
        for x in self.loader:
            with self.accelerator.accumulate(self.model):
                self.accelerator.backward(loss := (self.model(x) - x[:, :2]).square().mean())
                if self.accelerator.sync_gradients:
                    self.accelerator.clip_grad_norm_(self.model.parameters(), 1.0)
                self.optimizer.step()
                self.scheduler.step()
                self.optimizer.zero_grad()
        self.accelerator.log({"loss": loss.item()})


def saves_the_merged_model_and_resumes_exactly() -> None:
    straight, resumed = Loop({"name": "diloco", "every": 2}), Loop({"name": "diloco", "every": 2})
    straight.train_epoch()
    assert not is_same_on_ranks(flatten(straight.model))
    straight.accelerator.save_state("half")
    straight.accelerator.save_model(straight.model, "model")
    with decentral.evaluate_averaged(straight.model):
        straight.accelerator.wait_for_everyone()
        for folder in ("half", "model"):
            assert torch.equal(load_file(f"{folder}/model.safetensors")["weight"], straight.model.weight)
    resumed.accelerator.load_state("half")
    straight.train_epoch()
    resumed.train_epoch()
    assert torch.equal(flatten(straight.model), flatten(resumed.model))
    assert [each["decentral/steps"] for each in straight.recorder.logs] == ([] if decentral.rank() else [3, 6])


def keeps_the_best_model() -> None:
    """With the nodes' files each gets its own model back, whose merge is the checkpoint's; without them, that merge."""
    for number, (wrapping, has_node_files) in enumerate(product(METHODS_WITH_MEMORY, (True, False))):
        loop = Loop(**wrapping)
        folder = Path(f"best{number}")
        loop.train_epoch()
        loop.accelerator.save_state(folder)
        for _ in range(3):
            loop.train_epoch()
        if not has_node_files:
            (folder / f"decentral_node_{decentral.rank()}.state").unlink()
        loop.accelerator.wait_for_everyone()
        loop.accelerator.load_state(folder)
        best = load_file(folder / "model.safetensors")
        merged = loop.accelerator.get_state_dict(loop.model)
        for weights in (merged, decentral.unwrap(loop.model).state_dict()):
            error = max((weights[name] - best[name]).abs().max() for name in best)
            assert error < 1e-4, (wrapping, has_node_files, error)  # a merge of streaming has 16 bits


def stops_early_on_the_word_of_one_rank() -> None:
    loop = Loop("streaming")
    while not loop.accelerator.check_trigger():
        loop.train_epoch()
        if decentral.rank() == 1 and decentral.stats(loop.optimizer)["steps"] > 4:
            loop.accelerator.set_trigger()
    assert decentral.stats(loop.optimizer)["steps"] == 6
    assert is_same_on_ranks(flatten(decentral.unwrap(loop.model)))


def takes_a_model_that_it_has_not_prepared() -> None:
    accelerator, model = Accelerator(cpu=True), nn.Linear(8, 2)
    loader = accelerator.prepare(DataLoader(INPUTS, batch_size=6))
    model, optimizer = decentral.wrap(model.to(accelerator.device), torch.optim.SGD(model.parameters(), lr=0.1))
    for x in loader:
        accelerator.backward(model(x).square().mean())
        optimizer.step()
    assert decentral.stats(optimizer)["steps"] == 4
    prepared = accelerator.prepare(model := nn.Linear(8, 2), torch.optim.SGD(model.parameters(), lr=0.1))
    with pytest.raises(decentral.ConfigError, match=r"found DistributedDataParallel.*wrap_accelerator\(accelerator\)"):
        decentral.wrap(*prepared)


def shuffles_without_meeting() -> None:
    """With a broadcast in each epoch, the fast rank would wait for ever once the slow one has ended."""
    torch.manual_seed(decentral.rank())
    accelerator = Accelerator(cpu=True)
    early_loader = accelerator.prepare(DataLoader(torch.arange(24), batch_size=4, shuffle=True))
    wrap_accelerator(accelerator, algorithm="streaming")
    model = nn.Linear(8, 2)
    loader = DataLoader(torch.arange(24), batch_size=4, shuffle=True)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01), loader)
    for shuffled in (early_loader, loader):
        with forbid_collectives():
            list(shuffled) if decentral.rank() else next(iter(shuffled))  # one rank leaves an epoch early
            epochs = [torch.cat(list(shuffled)).tolist() for _ in range(3)]
        check_shares(epochs, 24)
    batches = chain.from_iterable(repeat(loader))
    with forbid_collectives():
        for _ in optimizer.optimizer.steps(12):
            optimizer.zero_grad()
            accelerator.backward(model(INPUTS[next(batches)]).square().mean())
            optimizer.step()
            sleep(0.05 * decentral.rank())
    assert is_same_on_ranks(flatten(decentral.unwrap(model)))


class ShuffledStream(IterableDataset[int]):
    """Shuffles by a generator that it does not seed itself."""

    def __init__(self) -> None:
        self.generator = torch.Generator().manual_seed(decentral.rank())

    def set_epoch(self, epoch: int) -> None:
        pass

    def __iter__(self) -> Iterator[int]:
        return iter(torch.randperm(48, generator=self.generator).tolist())


def resumes_within_an_epoch() -> None:
    """The loader of `skip_first_batches` must seed each epoch as the prepared one does, or samples repeat."""
    numbers: Any = torch.arange(48)
    builders = (
        lambda: DataLoader(numbers, batch_size=4, shuffle=True),
        lambda: DataLoader(numbers, batch_size=None, sampler=BatchSampler(RandomSampler(numbers), 4, drop_last=False)),
        lambda: DataLoader(ShuffledStream(), batch_size=4),
    )
    for algorithm, build_loader in product(("ddp", "streaming"), builders):
        runs = []
        for is_resumed in (False, True):
            torch.manual_seed(0)
            accelerator = Accelerator(cpu=True)
            wrap_accelerator(accelerator, algorithm=algorithm)
            model = nn.Linear(8, 2)
            model, _, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), build_loader())
            if is_resumed:
                accelerator.load_state("start")
                rest = skip_first_batches(loader, 2)
            else:
                accelerator.save_state("start")
                accelerator.wait_for_everyone()
                rest = islice(loader, 2, None)
            runs.append([batch.tolist() for batch in chain(rest, loader)])  # with the next epoch
            decentral.unwrap(model)
        assert runs[0] == runs[1]


def warns_of_generators_that_ranks_share() -> None:
    accelerator = Accelerator(cpu=True, rng_types=["torch"])
    wrap_accelerator(accelerator, algorithm="streaming")
    model = nn.Linear(8, 2)
    with pytest.warns(UserWarning, match="found rng_types with torch"):
        accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
    decentral.unwrap(model)


def saves_on_the_main_process_alone() -> None:
    """The other rank trains on after the first save, and waits in a barrier during the second."""
    for number, wrapping in enumerate(METHODS_WITH_MEMORY):
        loop = Loop(**wrapping)
        folder = Path(f"alone{number}")
        loop.train_epoch()
        loop.accelerator.save_state(folder)
        for _ in range(2):
            loop.train_epoch()
            if loop.accelerator.is_main_process:
                loop.accelerator.save_state(folder)
                loop.accelerator.save_model(loop.model, folder / "model")
        loop.accelerator.wait_for_everyone()
        saved = load_file(folder / "model.safetensors")["weight"]
        assert torch.equal(load_file(folder / "model/model.safetensors")["weight"], saved)
        assert not [*folder.glob("decentral_node*")]
        loop.train_epoch()
        loop.accelerator.load_state(folder)
        torch.testing.assert_close(decentral.unwrap(loop.model).weight, saved, rtol=0, atol=1e-4)


def trains_two_models_with_one_optimizer() -> None:
    def build() -> tuple[Any, ...]:
        torch.manual_seed(0)
        accelerator = Accelerator(cpu=True)
        wrap_accelerator(accelerator, algorithm={"name": "diloco", "every": 4})
        models = nn.Linear(8, 4), nn.Linear(4, 2)
        optimizer = torch.optim.AdamW(chain(*(model.parameters() for model in models)), lr=0.05)
        return accelerator, *accelerator.prepare(*models, optimizer)

    def train(accelerator: Any, first: nn.Module, second: nn.Module, optimizer: Any) -> None:
        for _ in range(3):
            optimizer.zero_grad()
            accelerator.backward((second(first(INPUTS)) - decentral.rank()).square().mean())
            optimizer.step()

    straight, resumed = build(), build()
    train(*straight)
    straight[0].save_state("both")
    resumed[0].load_state("both")
    for parts in (straight, resumed):
        train(*parts)
    for model, other in zip(straight[1:3], resumed[1:3], strict=True):
        assert torch.equal(flatten(model), flatten(other))
        assert not is_same_on_ranks(flatten(model))
        with decentral.evaluate_averaged(model):
            assert is_same_on_ranks(flatten(model))


def has_the_loops_of_a_wrapped_optimizer() -> None:
    loop = Loop("streaming")
    for x in loop.optimizer.epoch(loop.loader, 0):
        loop.accelerator.backward(loop.model(x).square().mean())
        loop.optimizer.optimizer.step()
    assert decentral.stats(loop.optimizer)["steps"] == len(loop.loader)


if __name__ == "__main__":
    run_cases(
        (
            saves_the_merged_model_and_resumes_exactly,
            keeps_the_best_model,
            stops_early_on_the_word_of_one_rank,
            takes_a_model_that_it_has_not_prepared,
            shuffles_without_meeting,
            resumes_within_an_epoch,
            saves_on_the_main_process_alone,
            trains_two_models_with_one_optimizer,
            has_the_loops_of_a_wrapped_optimizer,
            warns_of_generators_that_ranks_share,
        )
    )
