"""Gives the Trainer's callbacks the job's events, and fulfills their wishes on all ranks together.

A *wish* is a flag of the Trainer's `control`, such as `should_save`. Where ranks have their own pace, a callback sets
it on some ranks only, or at different times. So it is kept, all ranks are asked to meet, and there it holds for all.
"""

from collections.abc import Callable, Iterable
from typing import Any

from transformers import TrainerCallback

from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.integrations.trainers.job_steps import JobSteps
from decentral.runtime.coordination.synchronous_stop import SynchronousStop

WISHES = ("should_evaluate", "should_save", "should_epoch_stop", "should_training_stop")
_CALL = "the exchange of callback requests"


class JobEvents:
    """The events of one training with `JobSteps`. Methods that take a function stand in for that of the Trainer."""

    def __init__(self, trainer: Any, wrapped: WrappedModel, steps: JobSteps) -> None:
        self._trainer = trainer
        self._loop = wrapped.optimizer.loop
        self._epochs = wrapped.optimizer.epochs
        self._ranks = wrapped.world.ranks
        self._steps = steps
        self._wishes: set[str] = set()
        self._fulfilled: dict[str, int] = {}  # the last step, by wish
        self._is_job_event = True  # whether the present call of an epoch's event is the job's
        self._has_stepped = False  # since the last call of `finish_step`

    def keep_wishes(self, call: Callable[..., Any], *positional: Any, **named: Any) -> Any:
        """Call the callbacks for an event within a step, and keep what they wish for the next barrier."""
        unset = [name for name in WISHES if not getattr(self._trainer.control, name)]
        control = call(*positional, **named)
        self._take_wishes(control, unset)
        return control

    def wish(self, name: str) -> None:
        """Keep a wish for the next barrier, unless the last one has fulfilled it at this same step."""
        if self._fulfilled.get(name) != self._trainer.state.global_step:
            self._wishes.add(name)

    def _take_wishes(self, control: Any, names: Iterable[str] = WISHES) -> None:
        for name in names:
            if getattr(control, name):
                self.wish(name)
                setattr(control, name, False)

    def end_step(self, call: Callable[..., Any], *positional: Any, **named: Any) -> Any:
        """Call the callbacks at the end of a step."""
        self._has_stepped = True
        return self.keep_wishes(call, *positional, **named)

    def pass_epoch_event(self, call: Callable[..., Any], args: Any, state: Any, control: Any, **named: Any) -> Any:
        """Call the callbacks if an epoch of the job begins or ends, and not if only the rank's own loader does."""
        if not self._is_job_event:
            return control
        self._is_job_event = False
        return self.keep_wishes(call, args, state, control, **named)

    def finish_step(self, log_and_save: Callable[[], None]) -> None:
        """Log, and at a barrier evaluate, save, end the epoch or stop, as any rank has wished."""
        if not self._has_stepped:  # the rank's own loader has ended
            return
        self._has_stepped = False
        if self._steps.is_in_part:
            if self._ranks.any(_CALL, bool(self._wishes)):
                self._loop.request_end()
            log_and_save()
            return
        trainer = self._trainer
        wishes = self._fulfill("step", log_and_save)
        stops = "should_training_stop" in wishes
        if "should_epoch_stop" in wishes and not self._steps.has_ended_epoch:
            self._steps.begin_next_epoch()
        if stops or self._steps.has_ended_epoch or "should_epoch_stop" in wishes:
            self._fulfilled.clear()  # as under DDP, the end of an epoch may save the same step again
            self._tell_callbacks("on_epoch_end")
            stops |= "should_training_stop" in self._fulfill("epoch", log_and_save)
            self._fulfilled |= dict.fromkeys(wishes, trainer.state.global_step)
            if not stops:
                self._tell_callbacks("on_epoch_begin")
        trainer.control.should_training_stop = stops

    def _tell_callbacks(self, event: str) -> None:
        trainer = self._trainer
        self._is_job_event = True
        trainer.control = getattr(trainer.callback_handler, event)(trainer.args, trainer.state, trainer.control)

    def _fulfill(self, event: str, log_and_save: Callable[[], None]) -> set[str]:
        """Evaluate and save if any rank has wished it. Return all wishes, also those that follow from these two."""
        trainer = self._trainer
        wishes = self._gather(f"wishes of the {event}")
        if wishes & {"should_evaluate", "should_save"} and not (self._loop.is_over or self._loop.is_behind):
            trainer.control.should_evaluate = "should_evaluate" in wishes
            trainer.control.should_save = "should_save" in wishes
            trainer.control.should_training_stop = "should_training_stop" in wishes
        log_and_save()
        self._fulfilled |= dict.fromkeys(wishes & {"should_evaluate", "should_save"}, trainer.state.global_step)
        self._take_wishes(trainer.control)
        return wishes | self._gather(f"wishes after the {event}") if wishes else wishes

    def _gather(self, name: str) -> set[str]:
        own = [wish for wish in WISHES if self._ranks.any(_CALL, wish in self._wishes)]
        self._wishes.clear()
        return {wish for wishes in self._epochs.gather(name, own) for wish in wishes}


class SignalCheckpoint(TrainerCallback):  # type: ignore[misc]
    """Takes the place of the callback of `enable_jit_checkpoint`, which saves within a step and on each rank alone.

    After SIGTERM at any rank, all ranks save at the end of the same step, and stop.

    Args:
        original: that callback, which has the handler of the signal.
        find_wrapped: returns the Trainer's wrapped model.
    """

    def __init__(self, original: Any, find_wrapped: Callable[[], WrappedModel | None]) -> None:
        self._original = original
        self._find_wrapped = find_wrapped
        self._stop: SynchronousStop | None = None  # unless `JobEvents` lets the ranks agree

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:  # noqa: ARG002
        wrapped = self._find_wrapped()
        assert wrapped is not None
        self._world = wrapped.world
        self._stop = None
        if not (wrapped.replica.has_own_pace or wrapped.world.transport.survive):
            self._stop = SynchronousStop(wrapped.driver.coordination, "training", wrapped.world.transport.timeout_s)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:  # noqa: ARG002
        manager = self._original.jit_manager
        is_due = manager.is_checkpoint_requested
        if self._stop is not None:
            ranks = self._world.ranks
            if ranks.any("a step", is_due):
                self._stop.request(state.global_step)
            is_due = ranks.any("a step", ranks.is_first and self._stop.is_due(state.global_step))
        if is_due:
            manager.is_checkpoint_requested = False
            control.should_save = control.should_training_stop = True

    def on_train_end(self, *positional: Any, **named: Any) -> None:
        self._original.on_train_end(*positional, **named)
