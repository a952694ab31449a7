"""The rounds of the algorithms `ddp`, `tree-allreduce` and `none`, under which the loop stays an ordinary PyTorch loop.

In each round the node takes its optimizer's step, with gradients that torch's DDP has averaged, or without any
messages. `RoundProgress` describes the methods, and when the wrapped model and optimizer call them.
"""

import warnings
from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from decentral.errors import ConfigError, find_stack_level
from decentral.integrations.loop.ddp.ddp_reducer import DDPReducer
from decentral.integrations.loop.model.flat_model import FlatModel
from decentral.integrations.loop.optimizers.user_optimizer import Closure, UserOptimizer
from decentral.integrations.loop.steps.first_gradient import NO_GRADIENT
from decentral.integrations.loop.steps.round_progress import RoundProgress
from decentral.interface.absence import NO_LOSS
from decentral.patches.backward_pass import is_in_backward
from decentral.runtime.coordination.meeting import Place
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.ddp.ddp_node import BackwardPass, DDPNode
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World
from decentral.runtime.shards import get_shard

if TYPE_CHECKING:
    from decentral.integrations.loop.ddp.shard_gradients import ShardGradients

LONE_SKIP = (
    "only some ranks of ddp have skipped an iteration, and step with the others' gradient; their models stay equal "
    "only if the part of it that they skip changes neither gradients nor learning rates"
)


class PlainRounds(RoundProgress):
    """Runs the rounds of a `DDPNode` with the gradients of the user's loop.

    The node trains alone, unless `connect` is called to set up DDP.

    Attributes:
        transports: the names of the transports that carry the gradients.
    """

    node: DDPNode
    is_plain = True

    def __init__(self, node: DDPNode, model: FlatModel, local: UserOptimizer) -> None:
        super().__init__(node, model, local)
        self._reducer: DDPReducer | ShardGradients | None = None
        self._communication: DDPCommunication | None = None
        self._have_all_skipped: Callable[[int], bool] = lambda _: True
        self._has_stepped_for_others = False  # with their gradients, in a pass that this node has skipped
        self.transports: frozenset[str] = frozenset()

    def connect(
        self,
        communication: DDPCommunication,
        world: World,
        driver: RankDriver,
        number: int,
        before_wait: Callable[[], None],
    ) -> None:
        """Set up DDP among all ranks of the job. All ranks call this method together, before the first round.

        Args:
            communication: says how DDP averages.
            driver: its watch is told of each average, which a GPU may still be waiting for.
            number: the run number of the model, which counts the models that the job has wrapped.
            before_wait: called when the average of a step begins.
        """
        self._communication = communication
        if self._model.is_sharded:
            self._reducer = self._build_shard_reducer(communication, before_wait)
        else:
            self._reducer = self._build_reducer(communication, world, driver, number, before_wait)
        self._have_all_skipped = partial(_have_all_skipped, driver, world.transport.timeout_s)
        self.transports = frozenset({str(communication.transport)})
        self.has_one_model = True
        self.needs_one_start = True
        self.needs_equal_models = True
        self.sends_gradients = True
        self.accumulates = self.node.every > 1

    def _build_reducer(
        self,
        communication: DDPCommunication,
        world: World,
        driver: RankDriver,
        number: int,
        before_wait: Callable[[], None],
    ) -> DDPReducer:
        model = self._model
        watch = driver.watch
        return DDPReducer(
            self.node,
            communication,
            partial(self.node.connect, communication),
            model.module,
            world.job.with_device(model.x.device).prepare_groups(number),
            always=self._local.needs_closure,
            may_average=lambda: self.node.takes_step and not self.is_suspended,
            ignored=model.local_tensors.names,
            on_use=self.begin_late,
            on_begin=before_wait,
            on_wait=lambda: watch.add_computation(self.round, "DDP", model.x.nbytes, str(communication.transport)),
        )

    def _build_shard_reducer(self, communication: Any, before_wait: Callable[[], None]) -> "ShardGradients":
        from decentral.integrations.loop.ddp.shard_gradients import ShardGradients

        def may_average() -> bool:
            return self.node.takes_step and not self.is_suspended and not self.is_in_no_sync

        self.node.use_communication(communication)
        return ShardGradients(self.node, communication, self._model.parameters, may_average, before_wait)

    @property
    def has_memory(self) -> bool:
        return self._communication is not None and self._communication.has_error_feedback

    def restart(self, keep: Collection[str] | None = None) -> None:  # noqa: ARG002
        if self._communication is not None:
            self._communication.forget_errors()

    @property
    def keeps_gradients(self) -> bool:
        return bool(self.node.state.gradients)

    @property
    def committed(self) -> int:
        if self._is_committed or (self._reducer is not None and self._reducer.has_begun):
            return self.round + 1
        return self.round

    @property
    def waits_since(self) -> float | None:
        reducer_waits_since = None if self._reducer is None else self._reducer.waits_since
        return reducer_waits_since or self.node.waits_since

    @waits_since.setter
    def waits_since(self, since: float | None) -> None:
        self.node.waits_since = since

    def begin(self) -> None:
        if self.is_suspended or not self.is_running:
            self._start()
            self.node.restore_gradients()
        self.see_forward()

    def _start(self) -> None:
        """Check that a round can begin, and begin it."""
        self.check_can_begin()
        # Other methods check the model in each round. DDP is to be as fast as without this package, so it checks
        # only in rounds 0, 1, 2, 4, 8 and so on.
        is_check_due = self.round & (self.round - 1) == 0
        if is_check_due or self._model.has_thawed_parameter:
            self._model.check_unchanged()
        self.observer.before_round()
        self.node.begin()
        self.observer.before_gradient()

    def see_forward(self) -> None:
        if self._reducer is not None and self.node.takes_step and not is_in_backward():
            self._reducer.see_forward(may_be_last=not self.is_in_no_sync)

    def begin_late(self, action: str = "step") -> None:  # noqa: ARG002
        if self.is_running and not self.is_suspended:
            return
        if self._reducer is not None:
            self._reducer.stop_watching()
        self._start()
        self.node.add_kept_gradients()

    def withdraw(self) -> bool:
        if self._reducer is not None and self._reducer.has_begun:
            return False
        self.node.withdraw()
        return True

    def answer_gradient(self, loss: Tensor | None, closure: Closure | None, skip: bool) -> None:
        if self.round == 0 and all(parameter.grad is None for parameter in self._model.parameters):
            warnings.warn(NO_GRADIENT, stacklevel=find_stack_level())
        self.node.check_kept_gradients()
        if self.node.takes_step and self._reducer is not None:
            self._reducer.finish()  # before the observer waits for other ranks, whose backward pass may wait for this
            self._check_skipped_passes()
        skip |= self.observer.before_step()
        if self._reducer is None:
            skip = self.ranks.any("a step", skip)
        self.step_count += 1
        self._end_round(partial(self._step_optimizer, loss, closure, skip))

    def _step_optimizer(self, loss: Tensor | None, closure: Closure | None, skip: bool) -> None:
        if self.accumulates:  # the node has kept zeros in place of missing gradients, which a step would not skip
            for parameter in self._model.local_tensors.parameters:
                if parameter.grad is not None and not parameter.grad.any():
                    parameter.grad = None
        if not skip:
            self._local.step_plainly(loss, closure)  # may evaluate the closure again, and so average again
        if self._reducer is not None:
            self._reducer.end_step()

    def _end_round(self, step_optimizer: Callable[[], None]) -> None:
        """Let the node finish its round, in which it calls `step_optimizer`."""
        self.node.answer(BackwardPass(NO_LOSS, step_optimizer))
        self.observer.after_round()
        self.log_round()

    def skip_gradient(self) -> None:
        """End a round whose pass the script has left without `optimizer.step()`, and keep all nodes' models equal.

        If this rank has sent no gradient yet, it steps with the average that the other ranks' gradients give. If it has
        sent its gradient, all ranks must skip the step.
        """
        self.begin_late()
        reducer = self._reducer
        if reducer is None:
            self.ranks.any("a step", True)  # so that the node's other ranks skip it too
            self.finish_without_gradient()
        elif not self.node.takes_step:
            self.finish_without_gradient()
        elif reducer.has_sent_gradients:
            reducer.finish()
            self._check_that_all_skip()
            self.answer_gradient(None, None, skip=True)
            self.restart()  # or error feedback would add the bad gradient to later ones
        else:
            if not self.keeps_gradients:
                reducer.clear_gradients()
                self._clear_local_gradients()
            reducer.finish()
            gradients = [parameter.grad for parameter in self._model.parameters if parameter.grad is not None]
            if not self._has_stepped_for_others and any(get_shard(gradient).any() for gradient in gradients):
                self._has_stepped_for_others = True
                self._check_skipped_passes()
                warnings.warn(LONE_SKIP, stacklevel=find_stack_level())
            self.answer_gradient(None, None, skip=False)

    def _check_that_all_skip(self) -> None:
        """End the rounds with a ConfigError unless all ranks skip this step too."""
        if not self._have_all_skipped(self.step_count):
            self.end("a step was skipped on some ranks only")
            raise ConfigError(
                f"found an iteration of node {self.node.peer.node} without optimizer.step() after its backward "
                "pass, whose gradient the other ranks of ddp have stepped with; skip before backward(), or on all ranks"
            )

    def _check_skipped_passes(self) -> None:
        """End the rounds with a ConfigError if this rank has skipped a pass alone, in a loop that edits the average.

        The other ranks have clipped or scaled the averaged gradient in that pass and this rank has not, so the models
        would differ.
        """
        if self._has_stepped_for_others and self._reducer is not None and self._reducer.has_edited_average:
            self.end("a step was skipped on some ranks only")
            raise ConfigError(
                f"found an iteration that only some ranks of ddp skipped, node {self.node.peer.node} among them, in a "
                "loop that clips or scales the averaged gradient, so models would differ; draw another minibatch in "
                "that iteration, or skip it on all ranks"
            )

    def finish_without_gradient(self) -> None:
        """Take the step of the others: under DDP all have one model, and this node's gradient counts as zero."""
        if not self.is_running:
            return
        if self._reducer is None:
            self._end_round(lambda: None)
            return
        if not self.keeps_gradients:
            for parameter in self._model.parameters:
                parameter.grad = torch.zeros_like(parameter)
            self._clear_local_gradients()
        self.answer_gradient(None, None, skip=False)

    def _clear_local_gradients(self) -> None:
        """Keep a step with the other ranks' gradients from moving this rank's local parameters."""
        for parameter in self._model.local_tensors.parameters:
            parameter.grad = None

    def end(self, why: str) -> None:
        super().end(why)
        if self._reducer is not None:
            self._reducer.close()
            self._reducer = None
        if self._communication is not None:
            self._communication.close()


def _have_all_skipped(driver: RankDriver, timeout_s: float, step: int) -> bool:
    """Wait until all ranks have skipped a step; return False if a rank has taken the step, or has ended."""
    place = Place(f"skip/{step}", "a skipped step", timeout_s, steps=step)
    return driver.coordination.meet_if_all_come(place) is not None
