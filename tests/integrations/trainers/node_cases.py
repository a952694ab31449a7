"""The trainers on two nodes of two ranks, with copies of the model or with shards; `test_trainers` starts them."""

from copy import deepcopy
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator, FullyShardedDataParallelPlugin
from peft import LoraConfig, PeftModel, get_peft_model
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader
from transformers import LlamaForCausalLM, Trainer

import decentral
from decentral.errors import ConfigError
from decentral.integrations.accelerate import wrap_accelerator
from decentral.runtime.shards import is_sharded, reshard
from tests.integrations.trainers.fsdp_stand_in import allow_fsdp_on_cpu
from tests.integrations.trainers.ranks import check_shares, is_older, is_same_on_ranks, run_cases, trainer_takes_fsdp2
from tests.integrations.trainers.tiny_models import LLAMA, SAMPLES, TOKENS, build_trainer
from tests.runtime.multirank import job

SCHEDULED = {"algorithm": {"name": "streaming", "outer_momentum": "auto", "schedule": {"delay": 2}}}
FREE = {"algorithm": "streaming", "topology": "auto"}
FSDP = {"fsdp": True, "fsdp_config": {}}
INSIDES = ({}, FSDP) if trainer_takes_fsdp2() else ({},)
"""Arguments of the Trainer for DDP and for FSDP2 within a node."""
EVERY_FOUR = {"eval_strategy": "steps", "eval_steps": 4, "save_strategy": "steps", "save_steps": 4, "max_steps": 8}
TIED = deepcopy(LLAMA)
TIED.tie_word_embeddings = True


def flatten(model: torch.nn.Module) -> torch.Tensor:
    reshard(model)
    return job.flatten(model)


def build(wrapping: dict[str, Any], model: Any = None, **options: Any) -> Trainer:
    torch.manual_seed(0)
    with allow_fsdp_on_cpu():
        return build_trainer(wrapping, model or LlamaForCausalLM(TIED), **deepcopy(options))


def trainer_resumes_exactly_with_copies_or_shards(wrapping: dict[str, Any] = SCHEDULED) -> None:
    for inside in INSIDES:
        options = inside | {"gradient_accumulation_steps": 2, "max_steps": 5}
        straight = build(wrapping, save_strategy="steps", save_steps=3, **options)
        straight.train()
        assert is_sharded(next(straight.model.parameters())) == bool(inside)
        trained = flatten(straight.model)
        assert is_same_on_ranks(trained)
        if dist.get_rank() == 0:
            assert torch.equal(flatten(LlamaForCausalLM.from_pretrained("out/checkpoint-5")), trained)
            moments = torch.load("out/checkpoint-3/optimizer.pt")["state"].values()
            assert sum(each["exp_avg"].numel() for each in moments) == len(trained)
        resumed = build(wrapping, **options)
        resumed.train(resume_from_checkpoint="out/checkpoint-3")
        assert torch.equal(flatten(resumed.model), trained)


def trainer_resumes_trees_exactly_with_copies_or_shards() -> None:
    trainer_resumes_exactly_with_copies_or_shards({"algorithm": {"name": "tree-allreduce", "bits": 2}})


def trainer_learns_the_same_with_copies_and_shards() -> None:
    trained = []
    for inside in INSIDES:
        trainer = build({"algorithm": "dsgd"}, optim="sgd", learning_rate=0.3, max_steps=6, **inside)
        trainer.train()
        trained.append(flatten(trainer.model))
    torch.testing.assert_close(trained[0], trained[-1], rtol=0, atol=1e-4)


def trainer_evaluates_and_keeps_the_best_merged_model() -> None:
    """The highest loss counts as the best, so the best checkpoint is far from the last weights."""
    options = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    for inside, wrapping in product(INSIDES, (FREE, {"algorithm": "dsgd"})):
        trainer = build(wrapping, **EVERY_FOUR, **options, **inside)
        untrained = trainer.evaluate()["eval_loss"]
        trainer.train()
        assert trainer.state.best_model_checkpoint.endswith("checkpoint-4")
        assert trainer.evaluate()["eval_loss"] == trainer.state.best_metric < untrained
        trainer.save_model("final")
        dist.barrier()
        for folder in ("out/checkpoint-4", "final"):
            assert torch.equal(flatten(LlamaForCausalLM.from_pretrained(folder)), flatten(trainer.model))
        dist.barrier()


def trainer_resumes_from_the_merged_model_if_one_rank_has_lost_its_file() -> None:
    for inside in INSIDES:
        first = build(FREE, **EVERY_FOUR, **inside)
        first.train()
        loss = first.state.log_history[0]["eval_loss"]
        if dist.get_rank() == 3:
            Path("out/checkpoint-4/decentral_node_1_rank_1.state").unlink()
        dist.barrier()
        resumed = build(FREE, **inside)
        resumed.train(resume_from_checkpoint="out/checkpoint-4")
        assert resumed.evaluate()["eval_loss"] < loss
        assert is_same_on_ranks(flatten(resumed.model))


def trainer_divides_the_data_over_all_ranks() -> None:
    data = [{"input_ids": row.index_fill(0, torch.tensor(0), n), "labels": row} for n, row in enumerate(TOKENS[:16])]
    trainer, seen = build({"algorithm": "dsgd"}, data=data, max_steps=4), list[int]()
    trainer.model.model.embed_tokens.register_forward_hook(lambda _, inputs, __: seen.extend(inputs[0][:, 0].tolist()))
    trainer.train()
    check_shares([seen[:4], seen[4:]], 16)


def trainer_saves_adapters_with_recomputation_and_mixed_precision() -> None:
    for inside in INSIDES:
        torch.manual_seed(0)
        model = get_peft_model(LlamaForCausalLM(LLAMA), LoraConfig(task_type="CAUSAL_LM"))
        if is_older("transformers", "5"):  # its recomputation needs this with frozen embeddings, also without gossip
            model.enable_input_require_grads()
        recomputed = {"fsdp_config": {"activation_checkpointing": True}} if inside else {"gradient_checkpointing": True}
        trainer = build(FREE, model, bf16=True, max_steps=4, **inside | recomputed)
        before = flatten(model)
        trainer.train()
        trainer.save_model("adapters")
        dist.barrier()
        torch.manual_seed(0)
        loaded = flatten(PeftModel.from_pretrained(LlamaForCausalLM(LLAMA), "adapters"))
        assert torch.equal(loaded, flatten(model))
        assert not torch.equal(loaded, before)
        dist.barrier()


def trainer_takes_a_model_that_the_script_has_divided() -> None:
    torch.manual_seed(0)
    fully_shard(model := LlamaForCausalLM(LLAMA), mesh=decentral.node_mesh(replicas=2))
    trainer = build(FREE, model, **EVERY_FOUR)
    trainer.train()
    trainer.train(resume_from_checkpoint="out/checkpoint-4")
    dist.barrier()
    assert torch.equal(flatten(LlamaForCausalLM.from_pretrained("out/checkpoint-8")), flatten(model))


def names_mistakes() -> None:
    with pytest.raises(ConfigError, match=r"found ranks_per_node=4 after decentral\.init, which has set it to 2"):
        build({"ranks_per_node": 4})
    mistakes = {"version": (1, "FSDP1"), "cpu_offload": (True, "FSDP with cpu_offload")}
    for name, (value, found) in mistakes.items() if FSDP in INSIDES else ():
        with pytest.raises(ConfigError, match=f"found {found}"):
            build(FREE, fsdp=True, fsdp_config={name: value, "sync_module_states": False})


class AcceleratedLoop:
    def __init__(self, *, has_shards: bool) -> None:
        plugin = None
        if has_shards:
            plugin = FullyShardedDataParallelPlugin(fsdp_version=2, auto_wrap_policy="transformer_based_wrap")
        with allow_fsdp_on_cpu():
            self.accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2, fsdp_plugin=plugin)
        wrap_accelerator(self.accelerator, ranks_per_node=2, **SCHEDULED)
        torch.manual_seed(0)
        model = LlamaForCausalLM(TIED)
        parts = model, torch.optim.AdamW(model.parameters(), lr=0.01), DataLoader(SAMPLES, batch_size=4)
        self.model, self.optimizer, self.loader = self.accelerator.prepare(*parts)

    def train_epoch(self) -> None:
        for batch in self.loader:
            with self.accelerator.accumulate(self.model):
                self.accelerator.backward(self.model(**batch).loss)
                if self.accelerator.sync_gradients:
                    self.accelerator.clip_grad_norm_(self.model.parameters(), 1.0)
                self.optimizer.step()
                self.optimizer.zero_grad()


def accelerate_saves_the_merged_model_and_resumes_exactly() -> None:
    for inside in INSIDES:
        straight = AcceleratedLoop(has_shards=bool(inside))
        assert is_sharded(next(straight.model.parameters())) == bool(inside)
        straight.train_epoch()
        straight.accelerator.save_state("half")
        straight.accelerator.save_model(straight.model, "model")
        TIED.save_pretrained("model") if dist.get_rank() == 0 else None
        dist.barrier()
        with decentral.evaluate_averaged(straight.model):
            assert torch.equal(flatten(LlamaForCausalLM.from_pretrained("model")), flatten(straight.model))
        straight.train_epoch()
        resumed = AcceleratedLoop(has_shards=bool(inside))
        resumed.accelerator.load_state("half")
        resumed.train_epoch()
        trained = flatten(straight.model)
        assert torch.equal(flatten(resumed.model), trained)
        job.assert_equal_in_node(trained)


def lightning_resumes_exactly() -> None:
    from tests.integrations.trainers.lightning_cases import resumes_exactly_and_fits_again

    resumes_exactly_and_fits_again()
    dist.barrier()
    suffixes = sorted(path.suffix for path in Path().glob("half.ckpt.*"))
    assert suffixes == [f".node{node}_rank_{index}" for node in range(2) for index in range(2)]


CASES = (
    trainer_resumes_trees_exactly_with_copies_or_shards,
    trainer_learns_the_same_with_copies_and_shards,
    trainer_evaluates_and_keeps_the_best_merged_model,
    trainer_resumes_from_the_merged_model_if_one_rank_has_lost_its_file,
    trainer_divides_the_data_over_all_ranks,
    trainer_saves_adapters_with_recomputation_and_mixed_precision,
    trainer_takes_a_model_that_the_script_has_divided,
    names_mistakes,
    accelerate_saves_the_merged_model_and_resumes_exactly,
    lightning_resumes_exactly,
)

if __name__ == "__main__":
    run_cases(CASES, ranks_per_node=2)
