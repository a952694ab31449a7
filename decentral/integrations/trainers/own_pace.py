"""Connects the loop of the Trainer of transformers to `JobSteps` and `JobEvents`, for the trainings that need them."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from accelerate.utils import send_to_device
from transformers import DefaultFlowCallback
from transformers.trainer_utils import has_length

from decentral.integrations.loop import job
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.integrations.trainers.job_events import JobEvents
from decentral.integrations.trainers.job_steps import JobSteps, build_job_steps
from decentral.integrations.trainers.shuffles import divide_as_nodes_go, seed_sampler
from decentral.patches.trainer_methods import wrap_method

_MOST_PASSES = 10**6
"""Factor on the Trainer's number of epochs, so that a fast rank does not run out of epochs before the job ends."""
_EVENTS: dict[str, Callable[..., Any]] = {
    "on_epoch_begin": JobEvents.pass_epoch_event,
    "on_step_begin": JobEvents.keep_wishes,
    "on_substep_end": JobEvents.keep_wishes,
    "on_pre_optimizer_step": JobEvents.keep_wishes,
    "on_optimizer_step": JobEvents.keep_wishes,
    "on_step_end": JobEvents.end_step,
    "on_log": JobEvents.keep_wishes,
    "on_epoch_end": JobEvents.pass_epoch_event,
}


class _NoBatch(dict[str, Any]):
    """Keeps the Trainer's loop going where this node has no batch."""


class OwnPace:
    """Wraps the methods of one Trainer. Unless `begin` finds ranks that have their own pace or may die, they pass.

    Attributes:
        steps: those of the training under way; None if the Trainer counts its steps itself.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._sampler: Any = None  # the Trainer's, of its training data
        self._loader: Any = None  # for `JobSteps`
        self._epoch_steps: int | None = None
        self._has_batch = True  # in the present step
        self._events: JobEvents | None = None
        self.steps: JobSteps | None = None
        wrap_method(trainer, "_get_train_sampler", self._build_sampler)
        wrap_method(trainer, "set_initial_training_values", self._count_epochs)
        wrap_method(trainer, "get_batch_samples", self._take_batches)
        wrap_method(trainer, "training_step", self._compute_gradients)
        wrap_method(trainer, "_maybe_log_save_evaluate", self._finish_step)
        wrap_method(trainer, "_save_checkpoint", self._save_at_barrier)
        for name, stand_in in _EVENTS.items():
            wrap_method(trainer.callback_handler, name, partial(self._pass_event, stand_in))

    def begin(self, wrapped: WrappedModel | None, state: Any) -> None:
        """Begin a training. Call this from the first callback, so that `JobSteps` gets the same event."""
        self.end()  # an attempt with a larger batch
        state.num_train_epochs //= _MOST_PASSES
        if wrapped is not None and (wrapped.replica.has_own_pace or job.survives()):
            callbacks = self._trainer.callback_handler.callbacks
            place = next(place for place, callback in enumerate(callbacks) if isinstance(callback, DefaultFlowCallback))
            callbacks[place] = self.steps = build_job_steps(wrapped, self._loader, self._epoch_steps)
            self._events = JobEvents(self._trainer, wrapped, self.steps)

    def end(self) -> None:
        """Give the Trainer its own flow back."""
        if self.steps is not None:
            self.steps.close()
            callbacks = self._trainer.callback_handler.callbacks
            callbacks[callbacks.index(self.steps)] = DefaultFlowCallback()
            self.steps = self._events = None

    @property
    def is_apart(self) -> bool:
        """Whether the other ranks cannot join a call that this one makes now."""
        return self.steps is not None and self.steps.is_in_part

    @property
    def is_idle(self) -> bool:
        """Whether the node has no batch in the present step."""
        return self.steps is not None and not self._has_batch

    def _build_sampler(self, build: Any, *positional: Any, **named: Any) -> Any:
        self._sampler = build(*positional, **named)
        settings = self._trainer.args
        seed_sampler(self._sampler, settings.seed if settings.data_seed is None else settings.data_seed)
        return self._sampler

    def _count_epochs(self, count: Any, args: Any, loader: Any, *positional: Any, **named: Any) -> tuple[Any, ...]:
        """Allow for a rank that has many passes in a step of the job; the Trainer still stops at the last step."""
        self._loader = divide_as_nodes_go(loader, self._sampler)
        counted = self._loader if job.survives() else loader  # the Trainer's own counts on vacant places too
        epochs, epoch_steps, *others = count(args, counted, *positional, **named)
        self._epoch_steps = epoch_steps if has_length(counted) else None
        return epochs * _MOST_PASSES, epoch_steps, *others

    def _take_batches(self, take: Any, own_batches: Any, count: int, *positional: Any, **named: Any) -> Any:
        """Return the batches of a step and their number of items; a `_NoBatch` stands for each that the node lacks."""
        if self.steps is None:
            return take(own_batches, count, *positional, **named)
        settings = self._trainer.args
        taken = send_to_device(self.steps.take_batches(settings, self._trainer.state, count), settings.device)
        self._has_batch = bool(taken)
        batches, items = take(iter(taken), len(taken), *positional, **named)
        return [_NoBatch()] * (count - len(batches)) + batches, items

    def _compute_gradients(self, compute: Any, model: Any, inputs: Any, *positional: Any, **named: Any) -> Any:
        if isinstance(inputs, _NoBatch):
            return torch.zeros((), device=self._trainer.args.device)
        loss = compute(model, inputs, *positional, **named)
        if self.steps is not None:
            self.steps.add_loss(loss, skips_nonfinite=self._trainer.args.logging_nan_inf_filter)
        return loss

    def _pass_event(self, stand_in: Any, call: Any, *positional: Any, **named: Any) -> Any:
        if self._events is None:
            return call(*positional, **named)
        return stand_in(self._events, call, *positional, **named)

    def _finish_step(self, log_and_save: Any, *positional: Any, **named: Any) -> None:
        if self._events is None:
            log_and_save(*positional, **named)
        else:
            self._events.finish_step(partial(log_and_save, *positional, **named))

    def _save_at_barrier(self, save: Any, *positional: Any, **named: Any) -> None:
        """Save a checkpoint; if a callback calls for one where the ranks are not together, do so when they meet."""
        if self._events is not None and self.is_apart:
            self._events.wish("should_save")
        else:
            save(*positional, **named)
