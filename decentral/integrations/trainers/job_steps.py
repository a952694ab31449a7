"""Runs the Trainer of transformers in the parts of `EpochLoop`, for ranks that have their own pace or may die.

The Trainer's `global_step` is then a step of the job. It stands for as many batches as under DDP, whichever nodes have
used them; with a hub or tokens, it is the method's own step. A part ends wherever all ranks *meet*: to evaluate, to
save, at the end of an epoch, and when a callback of any rank has asked for one of these. The Trainer's own loader and
epochs only keep its loop running. `job_events.py` gives the callbacks the job's events in their place.
"""

from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator
from math import ceil
from typing import Any, cast

import torch
from torch import Tensor
from transformers import DefaultFlowCallback

from decentral.integrations.loop.data.epochs import Standing
from decentral.integrations.loop.data.feed import UNKNOWN_LENGTH
from decentral.integrations.loop.wrapped_model import WrappedModel

MOST_LAG = 3
"""Steps by which a rank's `global_step` may trail the job's. So a fast rank leaves out none, and a slow one jumps."""


class JobSteps(DefaultFlowCallback, ABC):  # type: ignore[misc]
    """Takes the place of the callback that decides when to log, evaluate, save and stop; see `build_job_steps`.

    Args:
        loader: has the rank's batches.
        epoch_steps: the number of the Trainer's steps in an epoch; None if the data have no length.

    Attributes:
        has_ended_epoch: whether the last step has ended an epoch.
    """

    def __init__(self, wrapped: WrappedModel, loader: Any, epoch_steps: int | None) -> None:
        self._wrapped = wrapped
        self._loop = wrapped.optimizer.loop
        self._epochs = wrapped.optimizer.epochs
        self._feed = self._epochs.feed
        self._loader = loader
        self._epoch_steps = epoch_steps
        self._part: Generator[int, None, None] | None = None
        self._nodes = len(wrapped.world.starting_nodes)  # as many as make one step of the Trainer
        self._step_batches = self._nodes
        self._scheduler: Any = None
        self._step = 0  # the Trainer's step, as this rank knows it
        self._met_step = 0  # the step of the last barrier
        self._met_job_step = 0  # the method's step at that time
        self._end = 0  # the step of the next planned barrier
        self._epoch = 0
        self._epoch_start = 0  # the step at which this epoch began
        self._own_steps = 0  # the steps that this node has taken
        self._logged_own_steps = 0  # their number when the loss was last logged
        self._loss_sum: Tensor | float = 0.0  # of this node's steps since the loss was last logged
        self._logged_loss_sum = 0.0  # of its earlier steps
        self.has_ended_epoch = False

    def on_train_begin(self, args: Any, state: Any, control: Any, lr_scheduler: Any, **_: Any) -> None:  # noqa: ARG002
        """Agree with the other nodes on the step and the position in the data; a checkpoint of one may be newer."""
        feed = self._feed
        self._scheduler = None if hasattr(lr_scheduler, "patience") else lr_scheduler  # which follows evaluations
        self._loop.skip_to(self._loop.job_step or state.global_step)
        self._loop.begin_call(0, self._scheduler, [self._wrapped.optimizer])
        feed.rereads = not args.ignore_data_skip
        feed.attach(self._loader)
        own = [state.global_step, self._loop.job_step, feed.has_loaded, feed.first_step, self._nodes]
        rows = self._epochs.gather("start", own)
        step, self._met_job_step, has_position, saved_start, self._nodes = map(max, zip(*rows, strict=True))
        self._step_batches = self._nodes * args.gradient_accumulation_steps
        if step and not (feed.position.is_restored or (has_position if feed.is_common else feed.has_loaded)):
            self._guess_position(step, args.gradient_accumulation_steps)
        self._begin_first_epoch(step, saved_start, self._epochs.meet())
        self._step = self._met_step = state.global_step = step
        self._loop.convert_step = self._estimate_step

    @abstractmethod
    def _begin_first_epoch(self, step: int, saved_start: int, standing: Standing) -> None:
        """Begin the epoch of the step at which training starts; by a checkpoint, that epoch began at `saved_start`."""

    def _guess_position(self, step: int, accumulation: int) -> None:
        """Go to where DDP is in its data at a step, for a checkpoint that has no position."""
        epoch, steps = divmod(step, self._epoch_steps or UNKNOWN_LENGTH)
        used = [(0, steps * self._step_batches)] if self._feed.is_common else []
        self._feed.move_to(epoch, steps * accumulation, used)

    def take_batches(self, args: Any, state: Any, count: int) -> list[Any]:
        """Return up to `count` batches for the next step; none if the others have made all steps up to a barrier."""
        if self._part is None and not self._loop.has_ended:
            self._part = cast("Generator[int, None, None]", self._begin_part(args, state))
            self._advance()
        return [] if self._part is None else self._take_from_feed(count)

    @abstractmethod
    def _take_from_feed(self, count: int) -> list[Any]:
        """Return up to `count` batches for a step within a part."""

    def _begin_part(self, args: Any, state: Any) -> Iterator[int]:
        """Return the passes up to the next step at which the Trainer evaluates, saves, ends an epoch or stops."""
        strategies = (args.eval_strategy, state.eval_steps), (args.save_strategy, state.save_steps)
        periods = [steps for kind, steps in strategies if kind == "steps" and steps > 0]
        planned = [(self._met_step // period + 1) * period for period in periods]
        self._end = int(min(state.max_steps, self._epoch_end, *planned))
        return self._iterate_to_end(args.gradient_accumulation_steps, [self._wrapped.optimizer])

    @abstractmethod
    def _iterate_to_end(self, accumulation: int, optimizers: list[Any]) -> Iterator[int]:
        """Return the passes up to the next planned barrier, for steps of `accumulation` batches."""

    @property
    def _epoch_end(self) -> int:
        return self._epoch_start + (self._epoch_steps or UNKNOWN_LENGTH)

    def _advance(self) -> None:
        """Go on to this node's next pass, or to the end of the part."""
        if self._part is not None and next(self._part, None) is None:
            self._part = None

    @property
    def is_in_part(self) -> bool:
        """True from a barrier's first pass to the next barrier, while the ranks are not together."""
        return self._part is not None

    def _estimate_step(self, job_step: int) -> int:
        """Return the Trainer's step for a step of the method. Only a barrier can tell that it has reached the end."""
        step = self._met_step + int(max(job_step - self._met_job_step, 0) * self._pace)
        return max(min(step, self._end - 1), self._met_step)

    @property
    @abstractmethod
    def _pace(self) -> float:
        """Steps of the Trainer for one step of the method."""

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._advance()
        before = self._step
        self.has_ended_epoch = False
        if self.is_in_part:
            step = self._estimate_step(self._loop.job_step)
            self._step = step if step > before + MOST_LAG else max(min(step, before + 1), before)
            state.global_step = self._step
        else:
            self._meet(args, state, control)
        state.epoch = self._epoch + (self._step - self._epoch_start) / (self._epoch_steps or state.max_steps)
        period = state.logging_steps if args.logging_strategy == "steps" else 0
        control.should_log |= bool(period and self._step // period > before // period)
        control.should_log |= args.logging_first_step and before == 0

    def _meet(self, args: Any, state: Any, control: Any) -> None:
        """Agree on the step after a part, and decide as the Trainer does what is due there."""
        rows = self._epochs.gather("steps", [self._step, self._loop.job_step])
        shown_step = max(step for step, _ in rows)
        job_step = min(step for _, step in rows)  # a node may rejoin for a later round
        step = self._count_step(job_step)
        is_new = max(step, shown_step) > self._met_step
        self._step = self._met_step = state.global_step = max(step, shown_step)
        self._met_job_step = job_step
        if is_new:
            super().on_step_end(args, state, control)
        self._loop.follow_step()
        if self.has_ended_epoch and self._step == self._epoch_start:  # the data have no batch at all
            control.should_training_stop = True
        if self.has_ended_epoch:
            self.begin_next_epoch()
        if self._loop.has_ended:  # as by `decentral stop`
            control.should_training_stop = True
            control.should_save |= is_new and args.save_strategy == "steps"

    @abstractmethod
    def _count_step(self, job_step: int) -> int:
        """Return the Trainer's step at a barrier, given the method's step, and set `has_ended_epoch`."""

    def begin_next_epoch(self) -> None:
        """Go on to the next epoch, at a barrier. A checkpoint of this step then resumes there."""
        self._begin_epoch(self._epoch + 1, self._step)

    def _begin_epoch(self, epoch: int, start: int) -> None:
        self._epoch = epoch
        self._epoch_start = self._feed.first_step = start

    def add_loss(self, loss: Tensor, *, skips_nonfinite: bool) -> None:
        """Count a batch's part of the loss of a step. If it is skipped, the mean loss so far stands in for it."""
        if skips_nonfinite:
            loss = torch.where(loss.isfinite(), loss, self._loss_sum / max(self._own_steps - self._logged_own_steps, 1))
        self._loss_sum = self._loss_sum + loss.float()

    def correct_losses(self, logs: dict[str, float]) -> None:
        """Log the mean losses of this node's own steps. The Trainer divides by the job's steps since its checkpoint."""
        loss_sum = float(self._loss_sum)
        steps = self._own_steps - self._logged_own_steps
        self._loss_sum = 0.0
        self._logged_loss_sum += loss_sum
        self._logged_own_steps = self._own_steps
        if logs.pop("loss", None) is not None and steps:
            logs["loss"] = loss_sum / steps
        if not steps:  # as just after rejoining; a norm of 0 would look like a dead gradient
            logs.pop("grad_norm", None)
        if "train_loss" in logs:
            logs["train_loss"] = self._logged_loss_sum / max(self._own_steps, 1)

    def close(self) -> None:
        """End a part that an error has left."""
        if self._part is not None:
            self._part.close()
            self._part = None
        self._loop.convert_step = int


class _StepsByBatches(JobSteps):
    """A step of the Trainer stands for as many batches as under DDP, whichever nodes have used them."""

    def _begin_first_epoch(self, step: int, saved_start: int, standing: Standing) -> None:
        start = max(step - standing.used // self._step_batches, 0)
        # Nodes use a few batches more than a step stands for. With another number of nodes, steps count anew.
        self._begin_epoch(standing.epoch, saved_start if 0 <= saved_start - start <= MOST_LAG else start)

    def _take_from_feed(self, count: int) -> list[Any]:
        if not (batches := self._feed.take(count)):  # another node was quicker to take the last one
            self._loop.expect_skipped_pass()
        self._own_steps += bool(batches)
        return batches

    def _iterate_to_end(self, accumulation: int, optimizers: list[Any]) -> Iterator[int]:
        standing = self._epochs.standing
        assert standing is not None
        batches = (self._end - self._epoch_start) * self._step_batches - standing.used
        steps = max(ceil(batches / (standing.nodes * accumulation)), 1)
        if self._end == self._epoch_end and self._wrapped.replica.is_asynchronous:
            steps = UNKNOWN_LENGTH  # until the batches are used up
        return self._epochs.iterate_passes(steps, self._scheduler, optimizers)

    @property
    def _pace(self) -> float:
        standing = self._epochs.standing
        return 1 if standing is None else standing.nodes / self._nodes

    def _count_step(self, job_step: int) -> int:  # noqa: ARG002
        standing = self._epochs.meet()
        used = standing.used
        self.has_ended_epoch = not standing.left
        if not self.has_ended_epoch:
            return min(self._epoch_start + used // self._step_batches, self._end, self._epoch_end - 1)
        step = self._epoch_end if self._epoch_steps else self._epoch_start + ceil(used / self._step_batches)
        if step > self._end:  # a planned barrier comes first, in a part without batches
            self.has_ended_epoch = False
        return min(step, self._end)

    def begin_next_epoch(self) -> None:
        super().begin_next_epoch()
        self._epochs.begin_epoch(self._epoch)


class _StepsOfMethod(JobSteps):
    """A step of the Trainer is the method's own step, since a node works only when a job or a token reaches it."""

    def __init__(self, wrapped: WrappedModel, loader: Any, epoch_steps: int | None) -> None:
        super().__init__(wrapped, loader, epoch_steps)
        self._endless_batches = self._feed.iterate_endlessly()

    def _begin_first_epoch(self, step: int, saved_start: int, standing: Standing) -> None:  # noqa: ARG002
        epoch, steps = divmod(step, self._epoch_steps or UNKNOWN_LENGTH)
        self._begin_epoch(epoch, step - steps)

    def _take_from_feed(self, count: int) -> list[Any]:
        return [next(self._endless_batches) for _ in range(count)]

    def _iterate_to_end(self, accumulation: int, optimizers: list[Any]) -> Iterator[int]:  # noqa: ARG002
        end = self._met_job_step + self._end - self._met_step
        return self._loop.iterate_open_part(end, self._scheduler, optimizers)

    @property
    def _pace(self) -> float:
        return 1

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._own_steps += self.is_in_part
        super().on_step_end(args, state, control)

    def _count_step(self, job_step: int) -> int:
        step = min(self._met_step + job_step - self._met_job_step, self._end)
        self.has_ended_epoch = step == self._epoch_end
        return step


def build_job_steps(wrapped: WrappedModel, loader: Any, epoch_steps: int | None) -> JobSteps:
    """Return the callback that counts steps in the way that suits the method; the arguments are those of `JobSteps`."""
    kind = _StepsOfMethod if wrapped.replica.works_on_request else _StepsByBatches
    return kind(wrapped, loader, epoch_steps)
