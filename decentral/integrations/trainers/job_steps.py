"""Runs the Trainer of transformers in loops of `optimizer.steps`, for ranks that have their own pace or may die.

The Trainer's `global_step` is then the job's step, and each of the Trainer's own steps is a pass of such a loop. A loop
ends wherever all ranks meet: to evaluate, to save, and at the end.
"""

from collections.abc import Generator
from typing import Any, cast

from transformers import DefaultFlowCallback

from decentral.integrations.loop.wrapped_model import WrappedModel


class JobSteps(DefaultFlowCallback):  # type: ignore[misc]
    """Takes the place of the callback that decides when to log, evaluate, save and stop.

    Args:
        epoch_steps: the number of the job's steps in an epoch.
    """

    def __init__(self, wrapped: WrappedModel, epoch_steps: int) -> None:
        self._wrapped = wrapped
        self._epoch_steps = epoch_steps
        self._loop: Generator[int, None, None] | None = None
        self._end = 0  # the job's step at which the present loop ends
        self._step = 0  # the job's step
        self._logged_step = 0  # the job's step when the loss was last logged
        self._first_step = 0  # the job's step when this training began
        self._own_steps = 0  # the steps that this node has taken
        self._logged_own_steps = 0  # their number when the loss was last logged

    def on_train_begin(self, args: Any, state: Any, control: Any, lr_scheduler: Any, **_: Any) -> None:  # noqa: ARG002
        optimizer = self._wrapped.optimizer
        optimizer.loop.skip_to(state.global_step)
        optimizer.loop.agree_on_start(_select_followed(lr_scheduler), [optimizer])
        if not self._wrapped.world.returns:  # another node's checkpoint may be newer
            state.global_step = optimizer.loop.job_step
        self._step = self._logged_step = self._first_step = state.global_step

    def on_step_begin(self, args: Any, state: Any, control: Any, lr_scheduler: Any, **_: Any) -> None:  # noqa: ARG002
        """Begin the next loop that has a pass for this node; a resumed run also goes through the earlier loops."""
        while self._loop is None and self._end < state.max_steps:
            start = self._end
            self._end = self._find_end(args, state)
            loop = self._wrapped.optimizer.steps(self._end - start, scheduler=_select_followed(lr_scheduler))
            if next(loop, None) is not None:
                self._loop = cast("Generator[int, None, None]", loop)
            elif self._end > self._step and not self._wrapped.optimizer.loop.is_behind:
                return

    @property
    def is_idle(self) -> bool:
        """True in a pass without a gradient, since the other nodes have made all steps up to the next meeting."""
        return self._loop is None

    def _find_end(self, args: Any, state: Any) -> int:
        """Return the job's next step at which the Trainer evaluates, saves or stops."""
        strategies = (args.eval_strategy, state.eval_steps), (args.save_strategy, state.save_steps)
        periods = [
            steps if kind == "steps" else self._epoch_steps for kind, steps in strategies if kind in ("steps", "epoch")
        ]
        meetings = [(self._end // period + 1) * period for period in periods if period > 0]
        return int(min([state.max_steps, *meetings]))

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if not self.is_idle:
            self._own_steps += 1
        step = None if self._loop is None else next(self._loop, None)
        before = self._step
        self._step = state.global_step = max(self._end if step is None else step, before)
        state.epoch = self._step / self._epoch_steps
        if step is None:
            self._loop = None
            super().on_step_end(args, state, control)
            if self._step % self._epoch_steps == 0 or self._step >= state.max_steps:
                super().on_epoch_end(args, state, control)
        period = {"steps": state.logging_steps, "epoch": self._epoch_steps}.get(args.logging_strategy.value)
        control.should_log |= bool(period and self._step // period > before // period)
        control.should_log |= args.logging_first_step and before == 0

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Do nothing: the end of this node's own data is no event of the job."""

    def correct_losses(self, logs: dict[str, float]) -> None:
        """Average the logged losses over this node's steps; the Trainer has divided their sums by the job's steps."""
        if "loss" in logs:
            total = logs.pop("loss") * (self._step - self._logged_step)
            steps = self._own_steps - self._logged_own_steps
            if steps:
                logs["loss"] = total / steps
            self._logged_step = self._step
            self._logged_own_steps = self._own_steps
        if "train_loss" in logs:
            logs["train_loss"] *= (self._step - self._first_step) / max(self._own_steps, 1)

    def close(self) -> None:
        """End a loop that a callback or an error has left."""
        if self._loop is not None:
            self._loop.close()


def _select_followed(scheduler: Any) -> Any:
    """Return a scheduler if it is to be kept at the job's step; None for one that follows evaluations."""
    return None if hasattr(scheduler, "patience") else scheduler
