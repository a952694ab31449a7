"""Gossip for the Trainer of Hugging Face's transformers, and for those that extend it.

trainer = Trainer(model=model, args=args, train_dataset=data)
wrap_trainer(trainer, algorithm="dsgd", topology="ring")
trainer.train()
"""

from functools import wraps
from typing import Any

from decentral.integrations.loop import api


def wrap_trainer(trainer: Any, **arguments: Any) -> None:
    """Make a Trainer train with `decentral.wrap` in place of DDP; call this before `trainer.train()`, on every rank.

    Args:
        trainer: before its training.
        arguments: of `decentral.wrap`, such as algorithm and topology.
    """
    api.ensure_init()
    # Otherwise the Trainer multiplies the loss by the number of ranks, by which DDP divides the gradient.
    trainer.args.average_tokens_across_devices = False
    create_optimizer, accelerator = trainer.create_optimizer, trainer.accelerator
    prepare_model = accelerator.prepare_model

    @wraps(create_optimizer)
    def create_wrapped_optimizer(*positional: Any, **named: Any) -> Any:
        create_optimizer(*positional, **named)
        if not api.is_wrapped(trainer.model):
            trainer.optimizer = api.wrap(trainer.model, trainer.optimizer, **arguments)[1]
        return trainer.optimizer

    @wraps(prepare_model)
    def prepare_without_ddp(model: Any, device_placement: bool | None = None, evaluation_mode: bool = True) -> Any:  # noqa: ARG001
        return prepare_model(model, device_placement=device_placement, evaluation_mode=True)

    trainer.create_optimizer = create_wrapped_optimizer
    accelerator.prepare_model = prepare_without_ddp
