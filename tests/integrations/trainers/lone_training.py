"""Scripts that work under DDP, and whose ranks trained alone with exit code 0; `quick_cases` runs them."""

from typing import Any

import pytest
import torch
from accelerate import Accelerator
from torch import nn
from torch.optim import SGD
from transformers import TrainerCallback

import decentral
from decentral.errors import ConfigError
from decentral.integrations.accelerate import wrap_accelerator
from tests.integrations.trainers.ranks import flatten
from tests.integrations.trainers.tiny_models import build_trainer

ALONE = "found a step of SGD on the prepared Linear, which nodes do not exchange"


def build_accelerator() -> Accelerator:
    accelerator = Accelerator(cpu=True)
    wrap_accelerator(accelerator, algorithm="dsgd")
    return accelerator


def compute_gradients(model: nn.Module) -> None:
    """The best weight is 0 for node 0, 2 for node 1, and 1 for both."""
    model.zero_grad()
    (model(torch.ones(1)) - 2 * decentral.rank()).square().sum().backward()


def assert_refused(model: nn.Module) -> None:
    before = flatten(model)
    with pytest.warns(UserWarning, match="the prepared Linear gets gradients"):  # all that a step by hand gets
        compute_gradients(model)
    with pytest.raises(ConfigError, match=ALONE):
        SGD(model.parameters()).step()
    assert torch.equal(flatten(model), before)


def refuses_an_optimizer_that_is_not_prepared() -> None:
    accelerator = build_accelerator()
    assert_refused(accelerator.prepare(nn.Linear(1, 1)))
    assert_refused(accelerator.prepare_model(nn.Linear(1, 1)))


def wraps_what_is_prepared_one_by_one_and_warns_after_unwrap() -> None:
    accelerator = build_accelerator()
    teacher = accelerator.prepare(nn.Linear(1, 1))
    teacher.weight.grad = torch.ones(1, 1)  # which no optimizer uses
    model = accelerator.prepare_model(nn.Linear(1, 1, bias=False))
    optimizer = accelerator.prepare_optimizer(SGD(model.parameters(), lr=0.5))
    compute_gradients(model)
    optimizer.step()
    assert model.weight.item() == pytest.approx(1)
    compute_gradients(decentral.unwrap(model))
    with pytest.warns(UserWarning, match=ALONE):
        SGD(model.parameters()).step()


def refuses_a_second_model_that_a_trainer_prepares() -> None:
    class SecondModel(TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            assert_refused(trainer.accelerator.prepare(nn.Linear(1, 1)))

    trainer = build_trainer({"algorithm": "dsgd"}, max_steps=1)
    trainer.add_callback(SecondModel())
    assert trainer.train().global_step == 1


CASES = (
    refuses_an_optimizer_that_is_not_prepared,
    wraps_what_is_prepared_one_by_one_and_warns_after_unwrap,
    refuses_a_second_model_that_a_trainer_prepares,
)
