"""Tiny random models of real architectures, which learn to count, and a Trainer for them."""

from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments
from transformers.utils.logging import disable_progress_bar

from decentral.integrations.transformers import wrap_trainer

disable_progress_bar()
LLAMA = LlamaConfig(
    vocab_size=64, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2, pad_token_id=0
)
TOKENS = (torch.randint(64, (96, 1), generator=torch.Generator().manual_seed(0)) + torch.arange(8)) % 64
SAMPLES = [{"input_ids": row, "labels": row} for row in TOKENS]
OPTIONS = {"per_device_train_batch_size": 2, "max_steps": 12, "learning_rate": 0.01, "save_strategy": "no"}
OPTIONS |= {"use_cpu": True, "report_to": [], "disable_tqdm": True, "dataloader_pin_memory": False}


def build_trainer(wrapping: dict[str, Any], model: Any = None, data: Any = SAMPLES, **options: Any) -> Trainer:
    torch.manual_seed(0)
    arguments = TrainingArguments(**{"output_dir": "out"} | OPTIONS | options)
    trainer = Trainer(model or LlamaForCausalLM(LLAMA), arguments, train_dataset=data, eval_dataset=SAMPLES[:10])
    wrap_trainer(trainer, **wrapping)
    return trainer
