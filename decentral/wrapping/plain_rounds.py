"""Rounds of an ordinary PyTorch loop: each node takes its optimizer's step, with torch's DDP or without messages."""

import warnings
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from decentral.drivers.rank import RankDriver
from decentral.errors import ConfigError
from decentral.interface.algorithm import State
from decentral.launch.step_counts import StepCounts
from decentral.launch.world import World
from decentral.optim.state import match_strides
from decentral.training.ddp_communication import WARM_UP, DDPCommunication
from decentral.wrapping.ddp_reducer import DDPReducer
from decentral.wrapping.first_gradient import NO_GRADIENT
from decentral.wrapping.flat_model import FlatModel
from decentral.wrapping.recomputation import is_in_backward
from decentral.wrapping.round_progress import RoundProgress
from decentral.wrapping.user_optimizer import Closure, UserOptimizer


@dataclass(slots=True)
class PlainState(State):
    gradients: list[Tensor] = field(default_factory=list)  # by parameter, of minibatches that await their step


class PlainRounds(RoundProgress):
    """The rounds of an optimizer whose gradients DDP averages, if at all.

    Args:
        options: the section of `ddp`; None if each node trains alone.
        number: of the model among those that the job has wrapped.
    """

    state: PlainState

    def __init__(
        self,
        options: Any,
        world: World,
        driver: RankDriver,
        model: FlatModel,
        local: UserOptimizer,
        counts: StepCounts,
        number: int,
    ) -> None:
        super().__init__()
        self.round, self.origin, self.waited_s, self.waits_since = 0, 0, 0.0, None
        self.state = PlainState(x=model.x, local=local.bind(model.x, model.layout))
        self._model, self._local, self._counts = model, local, counts
        self._bytes_sent, (self._node,) = driver.bytes_sent, driver.hosted_nodes
        self._is_running = False
        self._every, self._step_bytes = 1, [0]
        self._reducer: DDPReducer | None = None
        self.transports: frozenset[str] = frozenset()
        """Names of what carries the gradients."""
        if options is not None:
            shapes: Any = model  # of a task, the class needs layout and dtype alone
            communication = DDPCommunication(options, shapes, world.size)
            self._every = communication.every
            totals = [communication.count_bytes(steps * self._every) for steps in range(WARM_UP + 2)]
            self._step_bytes = [after - before for before, after in pairwise(totals)]

            def watch() -> None:
                driver.watch.add_computation(self.round, "DDP", model.x.nbytes, str(communication.transport))

            self._reducer = DDPReducer(
                communication,
                model.module,
                world,
                number,
                always=local.needs_closure,
                on_begin=self._publish,
                on_wait=watch,
            )
            self.transports = frozenset({str(communication.transport)})
            self.needs_one_start = self.needs_equal_models = True

    def _publish(self) -> None:
        if self._counts.is_asked:
            self._counts.publish()

    @property
    def is_running(self) -> bool:
        return self._is_running

    @property
    def is_plain(self) -> bool:
        return True

    @property
    def has_one_model(self) -> bool:
        return self._reducer is not None

    @property
    def accumulates(self) -> bool:
        return self._every > 1

    @property
    def keeps_gradients(self) -> bool:
        return bool(self.state.gradients)

    @property
    def has_memory(self) -> bool:
        return False

    @property
    def committed(self) -> int:
        return self.round + (self._is_committed or (self._reducer is not None and self._reducer.has_begun))

    @property
    def waits_since(self) -> float | None:
        return self._waits_since if self._reducer is None else self._reducer.waits_since or self._waits_since

    @waits_since.setter
    def waits_since(self, since: float | None) -> None:
        self._waits_since = since

    @property
    def _takes_step(self) -> bool:
        """Whether this round's step uses the gradients; otherwise it keeps them for a later one."""
        return (self.round + 1) % self._every == 0

    def begin(self) -> None:
        if self.is_suspended or not self._is_running:
            self.check_can_begin()
            # The other methods check this in each round. DDP does not, and is to be as fast as without this package.
            if self.round & (self.round - 1) == 0:
                self._model.check_unchanged()
            self.observer.before_round()
            self._is_running = True
            self.observer.before_gradient()
            self.state.gradients = list(map(match_strides, self.state.gradients, self._model.parameters))  # if loaded
            for parameter, gradient in zip(self._model.parameters, self.state.gradients, strict=False):
                parameter.grad = gradient
        self.see_forward()

    def see_forward(self) -> None:
        if self._reducer is not None and self._takes_step and not is_in_backward():
            self._reducer.see_forward()

    def begin_late(self, action: str = "step") -> None:  # noqa: ARG002
        if self.is_suspended or not self._is_running:
            self.begin()

    def withdraw(self) -> bool:
        if self._reducer is not None and self._reducer.has_begun:
            return False
        self._is_running = False
        return True

    def answer_gradient(self, loss: Tensor | None, closure: Closure | None, skip: bool) -> None:
        if self.round == 0 and all(parameter.grad is None for parameter in self._model.parameters):
            warnings.warn(NO_GRADIENT, stacklevel=4)
        self._check_kept_gradients()
        if self._takes_step and self._reducer is not None:
            self._reducer.finish()  # before the observer waits for other ranks, whose backward pass may wait for this
        skip |= self.observer.before_step()
        self.step_count += 1
        if self._takes_step:
            self._step(loss, closure, skip)
        else:
            self._keep_gradients()
        self._end_round()

    def _step(self, loss: Tensor | None, closure: Closure | None, skip: bool) -> None:
        if self._reducer is not None:
            self.waited_s = self._reducer.waited_s
            self._bytes_sent[self._node] += self._step_bytes[min(self.round // self._every, WARM_UP)]
        if self._every > 1:
            torch._foreach_div_([each.grad for each in self._model.parameters if each.grad is not None], self._every)
        self.state.gradients = []
        if not skip:
            self._local.step_plainly(loss, closure)  # may evaluate the closure again, and so average again
        if self._reducer is not None:
            self._reducer.end_step()

    def _keep_gradients(self) -> None:
        """Keep the gradients, to which the next backward pass adds its own."""
        for parameter in self._model.parameters:
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        self.state.gradients = [each.grad for each in self._model.parameters if each.grad is not None]

    def _check_kept_gradients(self) -> None:
        for parameter, kept in zip(self._model.parameters, self.state.gradients, strict=False):
            if parameter.grad is not kept:
                raise ConfigError(
                    f"gradients were removed within the {self._every} minibatches whose sum makes a step (every of "
                    "ddp); clear them by zero_grad() of the optimizer that decentral.wrap returned"
                )

    def _end_round(self) -> None:
        self._is_running = False
        self.round += 1
        self.observer.after_round()
        self.log_round(self._bytes_sent[self._node])

    def finish_without_gradient(self) -> None:
        """Take the step of the others: under DDP all have one model, and this node's gradient counts as zero."""
        if not self._is_running:
            return
        if self._reducer is None:
            self._end_round()
            return
        if not self.keeps_gradients:
            for parameter in self._model.parameters:
                parameter.grad = torch.zeros_like(parameter)
        self.answer_gradient(None, None, skip=False)

    def averaging_weight(self) -> tuple[Tensor, float | None]:
        return self._model.x, None

    def end(self, why: str) -> None:
        super().end(why)
        self._is_running = False
        if self._reducer is not None:
            self._reducer.close()
            self._reducer = None
