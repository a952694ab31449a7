"""The `Watcher` of `ddp` and `tree-allreduce`, which also finds out when DDP is to average the script's gradients."""

import warnings
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from decentral.errors import ConfigError, find_stack_level
from decentral.integrations.loop.ddp.ddp_reducer import DDPReducer
from decentral.integrations.loop.ddp.ddp_replica import DDPReplica
from decentral.integrations.loop.watch.first_gradient import NO_GRADIENT
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.patches.backward_pass import is_in_backward
from decentral.runtime.coordination.barrier import Place
from decentral.runtime.launch.world import World
from decentral.runtime.replica.user_optimizer import Closure
from decentral.runtime.shards import get_shard

if TYPE_CHECKING:
    from decentral.integrations.loop.ddp.bucket_gradients import BucketGradients

LONE_SKIP = (
    "only some ranks of ddp skipped an iteration, and they step with the other ranks' gradient; the models stay equal "
    "only if the skipped code changes neither gradients nor learning rates"
)


class DDPWatcher(Watcher):
    """Sets up DDP among all ranks of the job, which call the constructor together. `Watcher` documents the methods.

    Args:
        number: the run number of the model, which counts the models that the job has wrapped.
        before_wait: called when the average of a step begins.
    """

    replica: DDPReplica

    def __init__(self, world: World, replica: DDPReplica, number: int, before_wait: Callable[[], None]) -> None:
        super().__init__(world, replica, range(world.size))
        self._node = replica.node
        self._model = replica.model
        self._timeout_s = world.transport.timeout_s
        self._before_wait = before_wait
        self._has_stepped_for_others = False  # with their gradients, in a pass that this node has skipped
        self._is_closed = False
        self._job = world.job
        self._reducer = self._build_reducer(world, number)

    def _build_reducer(self, world: World, number: int) -> "DDPReducer | BucketGradients":
        replica = self.replica
        model = self._model
        communication: Any = replica.communication
        if model.is_sharded:
            from decentral.integrations.loop.ddp.bucket_gradients import BucketGradients

            self._node.use_communication(communication)
            return BucketGradients(self._node, communication, model.parameters, self._may_send, self._see_average_begin)
        watch = replica.driver.watch
        return DDPReducer(
            self._node,
            communication,
            partial(self._node.connect, communication),
            model.module,
            world.job.with_device(model.x.device).prepare_groups(number),
            always=replica.local.needs_closure,
            may_average=self._may_average,
            ignored=model.local_tensors.names,
            on_use=self.begin_late,
            on_begin=self._see_average_begin,
            on_wait=lambda: watch.add_computation(replica.round, "DDP", model.x.nbytes, str(communication.transport)),
        )

    def _may_send(self) -> bool:
        return self._may_average() and not self.is_in_no_sync

    def _may_average(self) -> bool:
        return self._node.takes_step and not self.replica.is_suspended

    def _see_average_begin(self) -> None:
        self.replica.mark_sent()
        self._before_wait()

    @property
    def waits_since(self) -> float | None:
        return self._reducer.waits_since or super().waits_since

    @property
    def keeps_gradients(self) -> bool:
        return self.replica.keeps_gradients

    def see_forward(self) -> None:
        if self._node.takes_step and not is_in_backward():
            self._reducer.see_forward(may_be_last=not self.is_in_no_sync)

    def begin(self) -> None:
        if self.replica.is_suspended or not self.replica.is_running:
            self._check_and_begin(is_late=False)
        self.see_forward()

    def begin_once(self) -> bool:
        return True  # every round needs a gradient, and the forward pass begins it

    def begin_late(self, action: str = "step") -> None:  # noqa: ARG002
        if self.replica.is_suspended or not self.replica.is_running:
            self.replica.check_can_begin()
            self._reducer.stop_watching()
            self._check_and_begin(is_late=True)

    def _check_and_begin(self, *, is_late: bool) -> None:
        replica = self.replica
        replica.check_can_begin()
        # DDP is to be as fast as without this package, so the model is checked only in rounds 0, 1, 2, 4, 8 and so on.
        is_check_due = replica.round & (replica.round - 1) == 0
        if is_check_due or self._model.has_thawed_parameter:
            self._model.check_unchanged()
        self.loads.before_round()
        replica.begin(is_late=is_late)
        self.loads.before_gradient()

    def iterate_microbatches(self, count: int) -> Iterator[int]:
        if self.replica.accumulates:
            raise ConfigError(
                "found optimizer.microbatches with the option `every`, which accumulates too; omit `every`"
            )
        self.begin_late()
        self._reducer.clear_gradients()
        yield from self._divide(count)

    def _divide(self, count: int) -> Iterator[int]:
        """Yield this rank's microbatches, and turn the ranks' mean into their sum."""
        module: Any = self._model.module
        numbers = range(self._job.rank, count, self._job.size)
        # FSDP's ranks gather each layer together, so they need equally many passes.
        if self._model.is_sharded and count % self._job.size:
            raise ConfigError(f"found {count} microbatches under FSDP; required: a multiple of {self._job.size} ranks")
        for number in numbers:
            with nullcontext() if number == numbers[-1] else module.no_sync():
                yield number
        self._reducer.finish()
        gradients = [parameter.grad for parameter in self._model.parameters if parameter.grad is not None]
        for gradient in gradients:
            gradient.mul_(self._job.size)

    def step(self, loss: Tensor | None, closure: Closure | None, skip: bool) -> None:
        if self.replica.round == 0 and all(parameter.grad is None for parameter in self._model.parameters):
            warnings.warn(NO_GRADIENT, stacklevel=find_stack_level())
        self._node.check_kept_gradients()
        takes_step = self._node.takes_step
        if takes_step:
            self._reducer.finish()  # before a vote on loads waits for ranks whose backward pass may wait for this
            self._check_skipped_passes()
        skip |= self.loads.before_step()
        self.replica.step(loss, closure, skip=skip)
        if takes_step:
            self._reducer.end_step()
        self.loads.after_round()
        self._record_round(is_skipped=skip)

    def skip_gradient(self) -> None:
        """End a round whose pass the script has left without `optimizer.step()`, and keep all nodes' models equal.

        If this rank has sent no gradient yet, it steps with the average that the other ranks' gradients give. If it has
        sent its gradient, all ranks must skip the step.
        """
        self.begin_late()
        reducer = self._reducer
        if not self._node.takes_step:
            self.finish_without_gradient()
        elif reducer.has_sent_gradients:
            reducer.finish()
            self._check_that_all_skip()
            self.step(None, None, skip=True)
            self.replica.restart()  # or error feedback would add the bad gradient to later ones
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
            self.step(None, None, skip=False)

    def _check_that_all_skip(self) -> None:
        """End the rounds with a ConfigError unless all ranks skip this step too."""
        step = self.replica.step_count
        place = Place(f"skip/{step}", "a skipped step", self._timeout_s, steps=step)
        if self.replica.driver.coordination.meet_if_all_come(place) is None:
            self.end("a step was skipped on some ranks only")
            raise ConfigError(
                f"found an iteration of node {self._node.peer.node} without optimizer.step() after its backward pass, "
                "but the other ranks of ddp stepped with that gradient; skip before backward(), or on all ranks"
            )

    def _check_skipped_passes(self) -> None:
        """End the rounds with a ConfigError if this rank has skipped a pass alone, in a loop that edits the average.

        The other ranks have clipped or scaled the averaged gradient in that pass and this rank has not, so the models
        would differ.
        """
        if self._has_stepped_for_others and self._reducer.has_edited_average:
            self.end("a step was skipped on some ranks only")
            raise ConfigError(
                f"found an iteration that only some ranks of ddp skipped, node {self._node.peer.node} among them, in a "
                "loop that clips or scales the averaged gradient, so models would differ; draw another minibatch in "
                "that iteration, or skip it on all ranks"
            )

    def finish_without_gradient(self) -> None:
        """Take the step of the others: under DDP all have one model, and this node's gradient counts as zero."""
        if not self.replica.is_running:
            return
        if not self.keeps_gradients:
            for parameter in self._model.parameters:
                parameter.grad = torch.zeros_like(parameter)
            self._clear_local_gradients()
        self.step(None, None, skip=False)

    def _clear_local_gradients(self) -> None:
        """Keep a step with the other ranks' gradients from moving this rank's local parameters."""
        for parameter in self._model.local_tensors.parameters:
            parameter.grad = None

    def end(self, why: str) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._reducer.close()
        super().end(why)

    def release(self) -> None:
        super().release()
        del self._reducer  # with DDP's buckets
