"""Nodes of two ranks that have a GPU each: `make test-gpu`."""

from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import decentral
from decentral.runtime.shards import is_sharded, reshard
from tests.accelerator.jobs import count_ranks, run_job
from tests.runtime.multirank.job import assert_equal_in_job, assert_equal_in_node, flatten

STREAMING = {"algorithm": "streaming", "topology": "auto"}
STEPS = 30


def build_model() -> torch.nn.Module:
    from transformers import LlamaForCausalLM

    from tests.integrations.trainers.tiny_models import LLAMA

    torch.manual_seed(0)
    return LlamaForCausalLM(LLAMA)


def check_saved(folder: str, model: torch.nn.Module) -> None:
    """Assert that a folder has the merged model, which has learned."""
    from tests.integrations.trainers.tiny_models import TOKENS

    dist.barrier()
    saved = type(build_model()).from_pretrained(folder)
    reshard(model)
    assert torch.equal(flatten(saved), flatten(model).cpu())
    assert saved(TOKENS, labels=TOKENS).loss < 3.7  # from 4.16


def train_in_own_loop(*, has_shards: bool) -> None:
    from tests.integrations.trainers.tiny_models import TOKENS

    model, own = build_model().cuda(), TOKENS[dist.get_rank() :: dist.get_world_size()].cuda()
    if has_shards:
        fully_shard(model, mesh=decentral.node_mesh())
    model, optimizer = decentral.wrap(model, torch.optim.AdamW(model.parameters(), lr=0.01), **STREAMING)
    for _ in optimizer.steps(STEPS):
        optimizer.zero_grad()
        model(own, labels=own).loss.backward()
        optimizer.step()
        assert_equal_in_node(flatten(model))
    assert_equal_in_job(flatten(decentral.unwrap(model)))
    assert model(own, labels=own).loss < 3.7


def train_by_trainer() -> None:
    from tests.integrations.trainers.tiny_models import build_trainer

    for checkpoint in (None, "out/checkpoint-20"):
        options = {"use_cpu": False, "max_steps": STEPS, "save_strategy": "steps", "save_steps": 20}
        trainer = build_trainer(STREAMING, build_model(), fsdp=True, **options)
        trainer.train(resume_from_checkpoint=checkpoint)
        assert is_sharded(next(trainer.model.parameters()))
        trainer.save_model("trained")
        check_saved("trained", trainer.model)


def train_by_accelerate() -> None:
    from accelerate import Accelerator, FullyShardedDataParallelPlugin

    from decentral.integrations.accelerate import wrap_accelerator
    from tests.integrations.trainers.tiny_models import LLAMA, SAMPLES

    plugin = FullyShardedDataParallelPlugin(fsdp_version=2, auto_wrap_policy="transformer_based_wrap")
    accelerator = Accelerator(fsdp_plugin=plugin)
    wrap_accelerator(accelerator, **STREAMING)
    parts = (model := build_model()), torch.optim.AdamW(model.parameters(), lr=0.01)
    model, optimizer, loader = accelerator.prepare(*parts, torch.utils.data.DataLoader(SAMPLES, batch_size=8))
    assert is_sharded(next(model.parameters()))
    for _ in range(10):
        for batch in loader:
            optimizer.zero_grad()
            accelerator.backward(model(**batch).loss)
            optimizer.step()
    accelerator.save_model(decentral.unwrap(model), "accelerated")
    if accelerator.is_main_process:
        LLAMA.save_pretrained("accelerated")
    check_saved("accelerated", model)


@pytest.mark.gpu
def test_nodes_of_two_ranks_train_with_copies_and_shards(tmp_path: Path) -> None:
    run_job(f"-m {__name__}", count_ranks(4) // 2 * 2, tmp_path)


if __name__ == "__main__":
    decentral.init(timeout_s=120, ranks_per_node=2)
    torch.cuda.set_device(decentral.local_rank())
    train_in_own_loop(has_shards=False)
    train_in_own_loop(has_shards=True)
    train_by_trainer()
    train_by_accelerate()
    decentral.shutdown()
