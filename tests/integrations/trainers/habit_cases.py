"""A wrapped Trainer saves as often as under plain DDP, and resumes with the samples that it has not seen."""

import os
import shutil
import signal
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, product
from pathlib import Path
from time import sleep
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

import decentral
from decentral.integrations.transformers import wrap_trainer
from tests.integrations.trainers.ranks import is_older, run_cases
from tests.integrations.trainers.tiny_models import OPTIONS

SAMPLES = [{"number": number} for number in range(48)]
EPOCH_STEPS = 12
STREAMS = {"algorithm": "streaming", "topology": "auto"}
SCHEDULE = {"algorithm": {"name": "streaming", "outer_momentum": "auto", "schedule": "auto"}, "topology": "auto"}


class Model(nn.Linear):
    """Records its samples; rank 1 is four times slower."""

    def __init__(self) -> None:
        super().__init__(1, 1)
        self.seen: list[int] = []

    def forward(self, number: Tensor, return_loss: bool = True) -> dict[str, Tensor]:  # type: ignore[override]
        if self.training:
            self.seen += number.tolist()
            sleep(0.005 + 0.015 * dist.get_rank())
        return {"loss": (super().forward(number[:, None] / 48) - 5).square().mean()}


class Stream(torch.utils.data.IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return iter(SAMPLES)


class StreamWithLength(Stream):
    def __len__(self) -> int:
        return len(SAMPLES)


class Wishing(TrainerCallback):
    """Sets a flag of the control at an event, if the step is a multiple of a period."""

    def __init__(self, event: str, flag: str, period: int = 1) -> None:
        def wish(args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step and state.global_step % period == 0:
                setattr(control, flag, True)

        setattr(self, event, wish)


class Events(TrainerCallback):
    def __init__(self) -> None:
        self.counts = Counter[str]()
        self.seen_at_save: dict[int, list[int]] = {}

    def on_save(self, args: Any, state: Any, control: Any, model: Model, **_: Any) -> None:
        self.seen_at_save[state.global_step] = [*model.seen]

    def on_evaluate(self, *_: Any, **__: Any) -> None:
        self.counts["evaluations"] += 1

    def on_epoch_begin(self, *_: Any, **__: Any) -> None:
        self.counts["epochs begun"] += 1

    def on_epoch_end(self, *_: Any, **__: Any) -> None:
        self.counts["epochs ended"] += 1


DATA: dict[str, Callable[[], Any]] = {
    "index": lambda: SAMPLES,
    "stream": Stream,
    "stream with length": StreamWithLength,
}
HABITS: dict[str, tuple[dict[str, Any], list[TrainerCallback]]] = {
    "steps": ({"save_strategy": "steps", "save_steps": 5}, []),
    "epoch": ({"save_strategy": "epoch", "eval_strategy": "epoch"}, []),
    "best": ({"save_strategy": "best", "metric_for_best_model": "loss", "eval_strategy": "steps", "eval_steps": 8}, []),
    "accumulation": ({"save_strategy": "steps", "save_steps": 5, "gradient_accumulation_steps": 3}, []),
    "callback after epochs": ({}, [Wishing("on_epoch_end", "should_save")]),
    "callback after steps": (
        {},
        [Wishing("on_step_end", "should_save", 9), Wishing("on_step_end", "should_evaluate", 7)],
    ),
    "callback that stops at a log": (
        {"save_strategy": "epoch", "logging_steps": 15},
        [Wishing("on_log", "should_training_stop")],
    ),
    "callback that stops": ({"save_strategy": "epoch"}, [Wishing("on_step_end", "should_training_stop", 15)]),
}


def train(wrapping: dict[str, Any] | None, data: Any, habit: Any, resumed: str | None = None) -> tuple[Trainer, Events]:
    """Train for two epochs; under plain DDP without `wrapping`."""
    options, callbacks = habit
    steps = 2 * EPOCH_STEPS // options.get("gradient_accumulation_steps", 1)
    defaults = OPTIONS | {"output_dir": "out", "max_steps": steps, "ddp_find_unused_parameters": False}
    arguments = TrainingArguments(**defaults | options)
    events = Events()
    torch.manual_seed(0)
    trainer = Trainer(Model(), arguments, train_dataset=data, eval_dataset=SAMPLES, callbacks=[*callbacks, events])
    trainer.remove_callback(PrinterCallback)
    if wrapping is not None:
        wrap_trainer(trainer, **wrapping)
    trainer.train(resume_from_checkpoint=resumed)
    dist.barrier()
    return trainer, events


def gather(own: list[int]) -> list[int]:
    by_rank: list[list[int]] = [[]] * dist.get_world_size()
    dist.all_gather_object(by_rank, own)
    return [*chain(*by_rank)]


def clear_checkpoints() -> None:
    dist.barrier()
    if dist.get_rank() == 0:
        shutil.rmtree("out", ignore_errors=True)
    dist.barrier()


def check_habit(wrappings: list[dict[str, Any]], data: str, habit: str) -> None:
    plain, expected = train(None, DATA[data](), HABITS[habit])
    for wrapping in wrappings:
        case = wrapping, data, habit
        clear_checkpoints()
        trainer, events = train(wrapping, DATA[data](), HABITS[habit])
        steps = [*events.seen_at_save]
        is_wished = habit.startswith(("callback after steps", "callback that stops"))
        lag = 4 if is_wished else 0  # until the slow rank has come
        assert events.counts == expected.counts, (case, events.counts, expected.counts)
        assert len(steps) == len(expected.seen_at_save) > 0, (case, steps, [*expected.seen_at_save])
        ends = [*steps, trainer.state.global_step], [*expected.seen_at_save, plain.state.global_step]
        assert all(0 <= ours - theirs <= lag for ours, theirs in zip(*ends, strict=True)), (case, ends)
        if habit.startswith("callback that stops"):
            continue
        twice = sorted([*range(len(SAMPLES))] * 2)
        assert sorted(gather(trainer.model.seen)) == twice, case
        for step in steps:
            # Where ranks take the same steps, the Trainer reads the data itself, and cannot count a stream's epochs.
            if step < trainer.state.global_step and (wrapping is STREAMS or data != "stream"):
                options = HABITS[habit][0] | {"output_dir": "again"}
                resumed, _ = train(wrapping, DATA[data](), (options, []), f"out/checkpoint-{step}")
                assert sorted(gather(events.seen_at_save[step] + resumed.model.seen)) == twice, (case, step)


def saves_as_under_ddp_and_resumes_with_unseen_samples() -> None:
    check_habit([STREAMS], "index", "callback after epochs")
    check_habit([STREAMS], "index", "callback after steps")


def saves_as_under_ddp_with_all_data_and_strategies() -> None:
    for data, habit in product(DATA, HABITS):
        check_habit([STREAMS, SCHEDULE], data, habit)


def resumes_a_checkpoint_of_ddp_with_unseen_samples() -> None:
    for data in ("index", "stream with length"):
        _, events = train(None, DATA[data](), HABITS["steps"])
        resumed, _ = train(STREAMS, DATA[data](), ({}, []), "out/checkpoint-15")
        assert sorted(gather(events.seen_at_save[15] + resumed.model.seen)) == sorted([*range(len(SAMPLES))] * 2), data


class Calling(TrainerCallback):
    """Makes a call once, on one rank, after the third step."""

    def __init__(self, call: Callable[[], object], rank: int) -> None:
        self._calls = [call] * (dist.get_rank() == rank)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step >= 3 and self._calls:
            self._calls.pop()()


def saves_at_sigterm_of_one_rank() -> None:
    if is_older("transformers", "5"):
        return
    for wrapping in (STREAMS, SCHEDULE, {"algorithm": "dsgd"}):
        clear_checkpoints()
        options = {"enable_jit_checkpoint": True, "max_steps": 5000}
        terminating = Calling(lambda: os.kill(os.getpid(), signal.SIGTERM), 1)
        trainer, events = train(wrapping, SAMPLES, (options, [terminating]))
        (step,) = events.seen_at_save
        assert step == trainer.state.global_step < 5000
        assert [path.name for path in Path("out").iterdir()] == [f"checkpoint-{step}"]
        files = {path.name for path in Path(f"out/checkpoint-{step}").iterdir()}
        assert files >= {"model.safetensors", "optimizer.pt", "decentral_node_0.state", "decentral_node_1.state"}


def lets_a_callback_save_on_the_main_process_alone() -> None:
    for number, wrapping in enumerate((STREAMS, SCHEDULE)):
        arguments = TrainingArguments("out", **OPTIONS)
        trainer = Trainer(Model(), arguments, train_dataset=SAMPLES)
        trainer.remove_callback(PrinterCallback)
        trainer.add_callback(Calling(partial(trainer.save_model, f"alone{number}"), 0))
        wrap_trainer(trainer, **wrapping)
        trainer.train()
        assert Path(f"alone{number}/model.safetensors").exists()


QUICK = (saves_as_under_ddp_and_resumes_with_unseen_samples, lets_a_callback_save_on_the_main_process_alone)
LONG = (
    saves_as_under_ddp_with_all_data_and_strategies,
    resumes_a_checkpoint_of_ddp_with_unseen_samples,
    saves_at_sigterm_of_one_rank,
)

if __name__ == "__main__":
    warnings.simplefilter("ignore", decentral.errors.Notice)
    run_cases(LONG)
