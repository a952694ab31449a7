"""The Trainer of transformers on two ranks; `test_trainers` starts them."""

import re
import warnings
from collections.abc import Iterator
from contextlib import redirect_stdout
from copy import deepcopy
from importlib import import_module
from io import StringIO
from pathlib import Path
from time import sleep
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import (
    EarlyStoppingCallback,
    LlamaConfig,
    LlamaForCausalLM,
    LlamaForSequenceClassification,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

import decentral
from decentral.config.registry import METHODS, class_of
from decentral.integrations.transformers import wrap_trainer
from tests.algorithms.laws.methods import build_wrap_arguments
from tests.integrations.trainers.ranks import (
    METHODS_WITH_MEMORY,
    check_shares,
    flatten,
    forbid_collectives,
    is_older,
    is_same_on_ranks,
    run_cases,
)
from tests.integrations.trainers.tiny_models import LLAMA, OPTIONS, SAMPLES, TOKENS, build_trainer

IS_BEFORE_5 = is_older("transformers", "5")
EVERY_FOUR = {"eval_strategy": "steps", "eval_steps": 4, "save_strategy": "steps", "save_steps": 4}


def check_resume(algorithm: Any, **options: Any) -> None:
    straight = build_trainer({"algorithm": algorithm}, save_strategy="steps", save_steps=7, **options)
    first = flatten(straight.model)
    straight.train()
    resumed = build_trainer({"algorithm": algorithm}, **options)
    resumed.train(resume_from_checkpoint="out/checkpoint-7")
    assert torch.equal(flatten(straight.model), flatten(resumed.model)), algorithm
    assert not torch.equal(flatten(straight.model), first)
    assert decentral.state_dict(straight.optimizer)["round"] == decentral.state_dict(resumed.optimizer)["round"]


def resumes_exactly() -> None:
    check_resume({"name": "diloco", "every": 5})


def resumes_exactly_with_any_method() -> None:
    streams = {"name": "streaming", "schedule": {"delay": 2}}
    for algorithm in ("ddp", {"name": "tree-allreduce", "bits": 0.5}, "dsgd", {"name": "dsgd", "every": 4}, streams):
        check_resume(algorithm, gradient_accumulation_steps=2, bf16=True)


def evaluates_saves_and_ends_with_the_merged_model() -> None:
    choco = {"name": "choco", "compression": "top-k", "consensus_step": 0.1}
    trainer = build_trainer({"algorithm": choco}, load_best_model_at_end=True, logging_steps=4, **EVERY_FOUR)
    with redirect_stdout(StringIO()) as printed:
        trainer.train()
    assert {*re.findall(r"decentral/(\w+)", printed.getvalue())} == (set() if decentral.rank() else {"waited_s"})
    assert trainer.evaluate()["eval_loss"] == trainer.state.best_metric
    assert is_same_on_ranks(flatten(trainer.model))
    assert trainer.state.log_history[0]["decentral/steps"] == 4
    if decentral.rank() == 0:  # alone
        trainer.save_model("final")
        assert torch.equal(flatten(LlamaForCausalLM.from_pretrained("final")), flatten(trainer.model))


def keeps_the_best_model() -> None:
    """The highest loss counts as the best, so the best checkpoint is far from the last weights."""
    options = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    for number, wrapping in enumerate(METHODS_WITH_MEMORY):
        trainer = build_trainer(wrapping, output_dir=f"out{number}", **EVERY_FOUR, **options)
        trainer.train()
        assert trainer.state.best_model_checkpoint.endswith("checkpoint-4")
        torch.distributed.barrier()
        best = flatten(LlamaForCausalLM.from_pretrained(trainer.state.best_model_checkpoint))
        assert torch.equal(flatten(trainer.model), best), wrapping
        assert trainer.evaluate()["eval_loss"] == trainer.state.best_metric
        assert torch.equal(flatten(decentral.unwrap(trainer.model)), best), wrapping


def cut_answer(row: torch.Tensor, tokens: int) -> dict[str, torch.Tensor]:
    return {"input_ids": row, "labels": row.where(torch.arange(len(row)) <= tokens, -100)}


def weighs_tokens_as_ddp_does() -> None:
    """Each rank divided its loss by its own tokens, so those of short answers weighed more."""
    data = [cut_answer(row, 1 + 6 * (number % 2)) for number, row in enumerate(TOKENS)]
    options = {"optim": "sgd", "learning_rate": 0.3, "max_steps": 4, "max_grad_norm": 0}
    options |= {"per_device_train_batch_size": 1, "average_tokens_across_devices": True}
    torch.manual_seed(0)
    plain = Trainer(LlamaForCausalLM(LLAMA), TrainingArguments("out", **OPTIONS | options), train_dataset=data)
    plain.train()
    for algorithm in ("ddp", "allreduce"):
        trainer = build_trainer({"algorithm": algorithm}, data=data, **options)
        trainer.train()
        torch.testing.assert_close(flatten(trainer.model), flatten(plain.model))
        assert trainer.evaluate(data[:10])["eval_loss"] == pytest.approx(plain.evaluate(data[:10])["eval_loss"])


class Coin(torch.nn.Module):
    """Learns how often a label is 1."""

    def __init__(self) -> None:
        super().__init__()
        self.mean = torch.nn.Parameter(torch.zeros(1))

    def forward(self, labels: torch.Tensor, **arguments: Any) -> dict[str, torch.Tensor]:
        errors = self.mean - labels[labels >= 0]
        return {"loss": errors.square().sum() / arguments.get("num_items_in_batch", len(errors))}


def weighs_tokens_equally_at_its_own_pace() -> None:
    """One token in eight is a 1, but one sample in two."""
    data = [{"labels": torch.tensor(labels)} for labels in ([0] * 7, [1] + [-100] * 6)] * 50
    options = {"optim": "sgd", "learning_rate": 0.05, "max_steps": 100, "max_grad_norm": 0}
    options |= {"per_device_train_batch_size": 1, "average_tokens_across_devices": True}
    trainer = build_trainer({"algorithm": "streaming", "topology": "complete"}, Coin(), data, **options)
    trainer.train()
    assert trainer.model.mean.item() == pytest.approx(1 / 8, abs=0.1)


def logs_the_mean_loss_after_it_has_taken_a_newer_state() -> None:
    """The Trainer counts steps from its own checkpoint, which a restarted rank or one without a checkpoint has left."""
    data = [{"labels": torch.ones(4, dtype=torch.int64)}] * 200
    options = {"learning_rate": 0.0, "logging_steps": 4, "save_steps": 4}
    wrapping = {"algorithm": "streaming", "topology": "complete"}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*the same first gradient")
        build_trainer(wrapping, Coin(), data, max_steps=8, save_strategy="steps", **options).train()
        torch.distributed.barrier()
        trainer = build_trainer(wrapping, Coin(), data, max_steps=24, **options)
        result = trainer.train(resume_from_checkpoint=f"out/checkpoint-{4 + 4 * decentral.rank()}")
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    assert losses == pytest.approx([1] * len(losses))
    assert result.training_loss == pytest.approx(1 if decentral.stats(trainer.optimizer)["steps"] else 0)


def trains_parameters_of_two_dtypes() -> None:
    model = get_peft_model(LlamaForSequenceClassification(LLAMA).bfloat16(), LoraConfig(task_type="SEQ_CLS"))
    assert {each.dtype for each in model.parameters() if each.requires_grad} == {torch.float32, torch.bfloat16}
    trainer = build_trainer({}, model, [{"input_ids": row, "labels": int(row[0]) % 2} for row in TOKENS], max_steps=2)
    trainer.train()
    assert is_same_on_ranks(flatten(model))
    assert all(each.any() for name, each in model.named_parameters() if "lora_B" in name)


class Slow(TrainerCallback):
    def on_step_end(self, *_: Any, **__: Any) -> None:
        sleep(0.2 * decentral.rank())


def waits_for_no_slow_rank() -> None:
    options = {"max_steps": -1, "num_train_epochs": 2, "save_strategy": "epoch", "logging_steps": 5}
    trainer = build_trainer({"algorithm": "streaming", "topology": "auto"}, data=SAMPLES[:48], **options)
    slow = Slow()
    slow.on_epoch_begin = lambda *_, **__: trainer.log({"loss": 0.0, "grad_norm": 0.0})  # first without any step
    trainer.add_callback(slow)
    with forbid_collectives():
        result = trainer.train()
    assert (result.global_step, trainer.state.epoch, trainer.state.num_train_epochs) == (24, 2, 2)
    assert (decentral.stats(trainer.optimizer)["steps"] > 30) == (decentral.rank() == 0)
    assert all(2 < each.get("loss", 3) < 4.3 for each in trainer.state.log_history[:-1])
    assert all(("grad_norm" in each) == ("loss" in each) for each in trainer.state.log_history)
    assert 2 < result.training_loss < 4.3
    assert sorted(path.name for path in Path("out").iterdir()) == ["checkpoint-12", "checkpoint-24"]
    assert is_same_on_ranks(flatten(trainer.model))


class Late(TrainerCallback):
    def on_train_begin(self, *_: Any, **__: Any) -> None:
        sleep(0.7 * (decentral.rank() == 0))


def resumes_at_its_own_pace() -> None:
    """Rank 1 averages with the late rank 0 after its own last step; those weights passed for loaded ones."""
    first = build_trainer({"algorithm": "streaming", "topology": "auto"}, **EVERY_FOUR)
    first.add_callback(Late())
    first.train()
    for wrapping in ({"topology": {"name": "auto", "rates": ["1gbit", "1mbit"]}}, {"topology": "ring"}):
        resumed = build_trainer({"algorithm": "streaming", **wrapping}, **EVERY_FOUR | {"save_strategy": "no"})
        resumed.train(resume_from_checkpoint="out/checkpoint-4")
        assert [each["step"] for each in resumed.state.log_history if "eval_loss" in each] == [4, 8, 12]
        assert resumed.lr_scheduler.get_last_lr()[0] == 0


def has_own_pace(name: str) -> bool:
    """The others step as in the Trainer's plain loop, or are refused by `wrap`."""
    method = class_of(name)
    return True in (getattr(method, "is_asynchronous", False), getattr(method, "works_on_request", False))


def trains_with_every_method_that_has_its_own_pace() -> None:
    names = [name for name in METHODS if has_own_pace(name)]
    steps = 30
    for name in names:
        options = {"max_steps": steps, "eval_strategy": "steps", "eval_steps": steps - 10}
        options |= {"save_strategy": "steps", "save_steps": steps // 2}
        trainer = build_trainer(build_wrap_arguments(name, nodes=2), optim="sgd", learning_rate=0.3, **options)
        first = flatten(trainer.model)
        assert trainer.train().global_step == steps, name
        evaluated = [each["step"] for each in trainer.state.log_history if "eval_loss" in each]
        assert evaluated == ([steps - 10] if IS_BEFORE_5 else [steps - 10, steps]), name  # as in the plain Trainer
        assert is_same_on_ranks(flatten(trainer.model)), name
        assert not torch.equal(flatten(trainer.model), first), name
    assert len(names) > 5


def stops_early_and_trains_again() -> None:
    options = {"learning_rate": 0.0, "metric_for_best_model": "loss", "max_steps": 40}
    for algorithm in ("dsgd", "streaming"):
        trainer = build_trainer({"algorithm": algorithm}, **EVERY_FOUR, **options)
        trainer.add_callback(EarlyStoppingCallback(2, 1e-3))
        assert trainer.train().global_step == 12
        assert trainer.train().global_step == 12


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self) -> Iterator[Any]:
        return iter(SAMPLES)


def reads_an_iterable_data_set_on_each_rank() -> None:
    trainer, seen = build_trainer({"algorithm": "streaming"}, data=Stream(), logging_steps=2), []
    trainer.model.register_forward_pre_hook(lambda _, __, named: seen.append(named["input_ids"]), with_kwargs=True)
    with forbid_collectives():
        trainer.train()
    assert torch.equal(seen[0], TOKENS[2 * decentral.rank() :][:2])


class Reseeding(TrainerCallback):
    """Makes the ranks' random numbers differ, as dropout and evaluations do if ranks have their own pace."""

    def on_step_end(self, *_: Any, **__: Any) -> None:
        torch.rand(1 + decentral.rank())


def shuffles_without_meeting() -> None:
    data = [{"input_ids": torch.full([8], number), "labels": TOKENS[0]} for number in range(24)]
    unseeded = {"accelerator_config": {"use_seedable_sampler": False}}
    grouped = {"group_by_length": True} if IS_BEFORE_5 else {"train_sampling_strategy": "group_by_length"}
    for options in ({}, unseeded, grouped):
        trainer = build_trainer({"algorithm": "dsgd"}, data=data, max_steps=18, **options)
        trainer.add_callback(Reseeding())
        seen: list[int] = []
        trainer.model.get_input_embeddings().register_forward_pre_hook(
            lambda _, inputs, seen=seen: seen.extend(inputs[0][:, 0].tolist())
        )
        with forbid_collectives():
            trainer.train()
        check_shares([seen[:12], seen[12:24], seen[24:]], 24)


def build_trl_trainer(kind: str) -> Any:
    """Return trl's trainer of this name, such as SFT, with texts of numbers."""
    import trl
    from datasets import Dataset
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    tokenizer = Tokenizer(models.WordLevel({"end": 0} | {str(number): number for number in range(1, 64)}, "end"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    words = PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="end", pad_token="end")
    pairs = [{"prompt": f"{number} ", "chosen": f"{number} 1 2 3 ", "rejected": "6 5 4 "} for number in range(1, 49)]
    data = Dataset.from_dict({"input_ids": TOKENS.tolist()}) if kind == "SFT" else Dataset.from_list(pairs)
    torch.manual_seed(0)
    model = LlamaForCausalLM(LLAMA)
    options = {"ref_model": deepcopy(model)} if kind == "DPO" else {}
    if kind == "Reward":
        model = LlamaForSequenceClassification(LlamaConfig(**LLAMA.to_diff_dict(), num_labels=1))
    arguments = getattr(trl, f"{kind}Config")("out", bf16=False, logging_steps=3, **OPTIONS)
    return getattr(trl, f"{kind}Trainer")(
        model, args=arguments, train_dataset=data, eval_dataset=data, processing_class=words, **options
    )


def trains_with_trl() -> None:
    reward_metric = "loss" if is_older("trl", "1") else "margin"
    for kind, metric in (("SFT", "mean_token_accuracy"), ("DPO", "rewards/margins"), ("Reward", reward_metric)):
        trainer = build_trl_trainer(kind)
        wrap_trainer(trainer, algorithm="streaming")
        before = trainer.evaluate()["eval_loss"]
        with forbid_collectives():
            trainer.train()
        assert {metric, "decentral/bytes_sent"} <= trainer.state.log_history[0].keys(), kind
        assert trainer.evaluate()["eval_loss"] < before - 0.05, kind


def refuses_the_trainers_of_trl_that_gather() -> None:
    names = ["GRPOTrainer", "RLOOTrainer", "DistillationTrainer", "experimental.gmpo.GMPOTrainer"]
    names += ["experimental.gold.GOLDTrainer", "experimental.sdpo.SDPOTrainer", "experimental.iw_opd.IWOPDTrainer"]
    for name in names[:2] if is_older("trl", "1") else names:
        module, _, kind = f"trl.{name}".rpartition(".")
        subclass = type("UsersTrainer", (getattr(import_module(module), kind),), {})
        with pytest.raises(decentral.ConfigError, match=r"found UsersTrainer, which .* as \w+Trainer does") as refusal:
            wrap_trainer(object.__new__(subclass))
        assert "\n" not in str(refusal.value)
    with pytest.raises(decentral.ConfigError, match="found use_vllm=True"):
        wrap_trainer(SimpleNamespace(args=SimpleNamespace(use_vllm=True)))


def refuses_what_cannot_work() -> None:
    with pytest.raises(decentral.ConfigError, match="found dispatch_batches=True"):
        build_trainer({}, accelerator_config={"dispatch_batches": True})
    with pytest.raises(decentral.ConfigError, match="wrapped already"):
        wrap_trainer(build_trainer({}))


QUICK = (resumes_exactly, evaluates_saves_and_ends_with_the_merged_model, trains_parameters_of_two_dtypes)
QUICK += (waits_for_no_slow_rank, refuses_what_cannot_work, weighs_tokens_as_ddp_does)
QUICK += (weighs_tokens_equally_at_its_own_pace, logs_the_mean_loss_after_it_has_taken_a_newer_state)
LONG = (resumes_exactly_with_any_method, resumes_at_its_own_pace, trains_with_every_method_that_has_its_own_pace)
LONG += (stops_early_and_trains_again, reads_an_iterable_data_set_on_each_rank, trains_with_trl)
LONG += (shuffles_without_meeting, refuses_the_trainers_of_trl_that_gather, keeps_the_best_model)

if __name__ == "__main__":
    warnings.simplefilter("ignore", decentral.errors.Notice)
    run_cases(LONG)
