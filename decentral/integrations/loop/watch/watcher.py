"""`Watcher`: infers what a wrapped script has done to its model, and tells the model's `Replica`.

A script says only two things. Its first forward pass in training after a step calls `begin`, through `script_hooks.py`.
So whatever the method does before its gradient is done before that pass. And `optimizer.step()` calls `step`. At both
moments the watcher looks for loads, resets and clipping, and passes on what it finds before it lets the replica go on.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor

from decentral.errors import ConfigError, ExcludedNodeError, LostBarrierError, LostNeighborError
from decentral.integrations.loop.arguments.needed_samples import refuse_samples
from decentral.integrations.loop.data.receipts import Receipts
from decentral.integrations.loop.measurement.step_log import StepLog
from decentral.integrations.loop.optimizers.closures import repeat_closure
from decentral.integrations.loop.watch.common_values import CommonValues
from decentral.integrations.loop.watch.first_gradient import FirstGradientCheck
from decentral.integrations.loop.watch.new_start import NewStart
from decentral.integrations.loop.watch.reset_watch import NoWatch, ResetWatch
from decentral.integrations.loop.watch.scaling_watch import ScalingWatch
from decentral.integrations.loop.watch.script_collectives import SkippedStepWatch
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Gradient, LossAndGradient, RepeatedGradient
from decentral.interface.resets import ResetPhase
from decentral.runtime.common_buffers import BufferBroadcast, can_broadcast, list_copied
from decentral.runtime.events import log_event
from decentral.runtime.launch.world import World
from decentral.runtime.replica.replica import Replica
from decentral.runtime.replica.user_optimizer import Closure

MAX_ROUNDS_WITHOUT_GRADIENT = 1_000_000
"""Consecutive rounds without a request for a gradient, after which a method is taken to be in an endless loop."""


class GradientHooks:
    """Hooks that average the gradients over the ranks of a node. The defaults do nothing; see `NodeGradients`."""

    def see_forward(self, *, may_be_last: bool) -> None:
        """Prepare for a backward pass; `may_be_last` says whether the step may follow without a further pass."""

    def finish(self, *, is_skipped: bool = False) -> None:
        """Complete the average of the gradients before a step; `is_skipped` if the loop has left the step out."""

    def end_step(self) -> None:
        """Forget the forward and backward passes of the step that has just ended."""

    def close(self) -> None:
        """Remove all hooks from the parameters."""


class Watcher:
    """Runs the rounds of one wrapped model for the script. An error within a round ends all further rounds.

    Args:
        neighbors: the nodes with which this node exchanges messages.

    Attributes:
        loads: follows the script's loads of weights.
        scaling: measures the script's clipping, if the method follows that.
        common: compares learning rates and buffers with those of the other nodes.
        gradients: averages the gradients over the node's ranks, unless FSDP does that.
        log: times the steps if `decentral compare` started this rank; otherwise None.
        optimizer_steps: how often the script has called `optimizer.step()`.
        is_in_loop: True within a loop of `optimizer.steps`.
        is_in_no_sync: whether the latest forward pass was within `model.no_sync()`.
        has_exited: True if the script has called `sys.exit` within a round, as the handler of a signal may.
        has_just_returned: True from the node's return to the job until it begins a round with the others.
        before_return: called before the node may give up its state for a neighbor's, to rejoin the job.
        receipts: of the batches in each step, if the method tells them.
    """

    receipts: Receipts | None = None

    def __init__(self, world: World, replica: Replica, neighbors: Sequence[int]) -> None:
        self.replica = replica
        coordination = replica.driver.coordination
        self.loads = NewStart(world, replica, lambda: self.is_in_loop)
        self.scaling = ScalingWatch()
        self.common = CommonValues(replica)
        self.gradients = GradientHooks()
        self.log: StepLog | None = None
        self.optimizer_steps = 0
        self.is_in_loop = False
        self.is_in_no_sync = False
        self.has_exited = False
        self.has_just_returned = False
        self.before_return: Callable[[], None] = lambda: None
        self._resets = NoWatch()
        if not replica.is_plain:
            self._watch_for_method()
        self._buffers: BufferBroadcast | None = None
        self._first_gradient = FirstGradientCheck(coordination.reporter, neighbors if world.speaks_for_job else ())
        if world.size > 1 and not (replica.is_plain or replica.has_own_pace):
            SkippedStepWatch(world, coordination.reporter)
        self._explain_loss = partial(coordination.explain_loss, neighbors=neighbors)
        replica.driver.watch.explain = self._explain_loss

    def _watch_for_method(self) -> None:
        """Begin to measure the script's clipping and to find its resets, as far as the method follows them."""
        replica = self.replica
        model = replica.model
        method = replica.algorithm.stepping_method
        if method.follows_clipping and replica.node.peer.nodes > 1 and not model.is_sharded:
            self.scaling.watch(model.parameters)
        if method.follows_resets and len(model.x):
            replica.expect_resets()
            dtypes = [parameter.dtype for parameter in model.parameters]
            has_rounds = not replica.is_asynchronous
            self._resets = ResetWatch(model.x, model.layout, dtypes, lambda: replica.node.renewals, has_rounds)

    def replace_method(self, algorithm: Algorithm) -> None:
        """Start anew with other options of the method, which send the same messages. No round may be under way."""
        self.replica.algorithm = self.replica.node.algorithm = algorithm
        self.replica.restart()
        self._watch_for_method()

    @property
    def waits_since(self) -> float | None:
        """`monotonic()` when the node began to communicate; None while it does not communicate."""
        return self.replica.node.waits_since

    @property
    def keeps_gradients(self) -> bool:
        """True if the parameters' gradients are being accumulated for a later step, and must not be zeroed."""
        return False

    def keep_buffers_together(self) -> None:
        """Give all nodes node 0's buffers after each round; if the method cannot, name those that come apart."""
        replica = self.replica
        module = replica.model.module
        ignored = replica.model.local_tensors.names
        if can_broadcast(replica.driver, replica.algorithm):
            modules = {replica.node.peer.node: module}
            self._buffers = BufferBroadcast(replica.driver, replica.algorithm, modules, ignored)
        else:
            self.common.compared_buffers = list_copied(module, ignored)

    def see_forward(self) -> None:
        """Prepare for the gradients of a forward pass in a round that has begun."""
        self.gradients.see_forward(may_be_last=not self.is_in_no_sync)

    def begin(self) -> None:
        """Begin a round, if none is under way. Rounds that request no gradient are run until one does.

        Raises:
            ConfigError: the model or the optimizer changed since it was wrapped, or the run has ended or is suspended.
            LostNeighborError: a neighbor failed or timed out.
        """
        if self.replica.is_suspended or not self.replica.is_running:
            self._check_and_prepare()
            self._begin_until_request()

    def begin_once(self) -> bool:
        """Begin one round, if none is under way; return False if it has ended without a request for a gradient.

        Unlike `begin`, this lets `optimizer.steps` check its budget between any two rounds.
        """
        if not self.replica.is_running:
            self._check_model()
            self.loads.before_round()
            self._begin_round()
        return self.replica.is_running

    def begin_late(self, action: str = "step") -> None:
        """Begin a round, if none is under way, although its loss has been computed already.

        Args:
            action: what the script is doing now, for the error message.

        Raises:
            ConfigError: the method changes the model before its gradient, or as for `begin`.
        """
        replica = self.replica
        if replica.is_running and not replica.is_suspended:
            return
        self._check_and_prepare()
        x = replica.model.x
        version_before = x._version
        self._begin_until_request()
        if replica.request is None or replica.request.at is not x or x._version != version_before:
            self.end("an earlier step failed")
            raise ConfigError(
                f"{type(replica.algorithm).__name__} changes the model before it takes the gradient, but no forward "
                f"pass of the model in training mode (model.train(), gradients enabled) was seen before this {action}; "
                "call the model itself (compile it before it is wrapped), or call optimizer.begin_round() before the "
                "loss is computed"
            )

    def iterate_microbatches(self, count: int) -> Iterator[int]:  # noqa: ARG002
        """See `GossipOptimizer.microbatches`."""
        raise ConfigError(
            f"found optimizer.microbatches with {type(self.replica.algorithm).__name__}, whose nodes do not add up "
            "their gradients; use tree-allreduce or ddp, or accumulate in a loop of your own"
        )

    def _check_model(self) -> None:
        """Check that a round can begin and that the model is as it was wrapped; bring the flat vector up to date."""
        self.replica.check_can_begin()
        self.replica.model.check_unchanged()
        self.replica.read_weights()

    def _check_and_prepare(self) -> None:
        replica = self.replica
        self._check_model()
        if replica.works_on_request and not self.is_in_loop:
            raise ConfigError(
                f"with {type(replica.algorithm).__name__} a node computes when a token or a work item reaches it, "
                "so a loop of fixed length does not work; write `for step in optimizer.steps(n)`, and run other "
                "forward passes under model.eval() or torch.no_grad()"
            )
        if not replica.node.is_prepared:
            self._prepare_replica()
        self.loads.before_round()

    def prepare(self) -> bool:
        """Get ready for a round; return whether the node has rejoined the job, with another state."""
        self._check_model()
        return self._prepare_replica()

    def _prepare_replica(self) -> bool:
        self.before_return()
        with self._end_on_error():
            has_returned = self.replica.prepare()
        if has_returned:
            self.has_just_returned = True
            self.loads.forget()
        return has_returned

    def _begin_until_request(self) -> None:
        for _ in range(MAX_ROUNDS_WITHOUT_GRADIENT):
            if self._begin_round():
                return
        name = type(self.replica.algorithm).__name__
        raise RuntimeError(f"{name} requested no gradient in {MAX_ROUNDS_WITHOUT_GRADIENT} rounds")

    def _begin_round(self) -> bool:
        """Run one round up to its first request or to its end; return whether it awaits a gradient."""
        self.has_just_returned = False  # the others count on this node from the beginning of its first round
        self._find_resets(ResetPhase.BEFORE_ROUND)
        with self._end_on_error():
            is_running = self.replica.begin()
        self._take_model_back()
        if is_running:
            self.loads.before_gradient()
        return is_running

    def _restart_if_loaded(self) -> bool:
        """Begin the round anew if the script has loaded weights; return whether its gradient is then to be left out."""
        is_outdated = self.loads.before_step()  # withdraws the round if the method has to restart
        if not self.replica.is_running:
            self.begin()
        return is_outdated

    def step(self, loss: Tensor | None, closure: Closure | None, skip: bool) -> None:
        """Give the round under way the parameters' `grad`; see `Replica.step` for the arguments."""
        replica = self.replica
        replica.model.adopt_moved()  # the forward pass may have given parameters other memory, as cuDNN's LSTM does
        skip |= self._restart_if_loaded()  # a gradient from before loaded weights may have to be left out
        replica.read_weights()  # the forward pass may have changed the parameters, as `max_norm` does
        if not skip:
            self._first_gradient.record(replica.model.iterate_gradients())
        self._find_resets(ResetPhase.BEFORE_STEP)
        replica.mark_clipped(self.scaling.pop())
        with self._end_on_error():
            replica.step(loss, closure, skip=skip)
        while isinstance(replica.request, RepeatedGradient):
            repeated = self._repeat_gradient(closure)
            with self._end_on_error():
                replica.answer(repeated)
        self._take_model_back()
        self._first_gradient.compare()
        self._record_round(is_skipped=skip)

    def _find_resets(self, phase: ResetPhase) -> None:
        if (is_reset := self._resets.check(phase)) is not None:
            self.replica.mark_reset(is_reset)

    def _take_model_back(self) -> None:
        """Note the model as the method leaves it to the script, at a request or at the end of a round."""
        request = self.replica.request
        self._resets.take_sample()
        if request is None:
            self.loads.after_round()
        elif not isinstance(request, Gradient):
            self.end("an earlier step failed")
            refuse_samples(self.replica.algorithm, type(request).__name__)  # the trial in `wrap` ended before this

    def _repeat_gradient(self, closure: Closure | None) -> LossAndGradient:
        """Return the loss and the gradient of the last minibatch at the model's present weights, by the closure."""
        replica = self.replica
        gradient = torch.zeros_like(replica.model.x)
        if replica.local.given is not None and replica.local.given.is_skipped:
            return LossAndGradient(gradient.new_zeros(()), gradient)
        if closure is None:
            replica.model.point_at(replica.model.x)
            self.end("an earlier step failed")
            raise ConfigError(
                f"{type(replica.algorithm).__name__} needs a second gradient of each minibatch, at other weights; "
                "compute loss and gradients in a function, and call optimizer.step(closure)"
            )
        return LossAndGradient(repeat_closure(closure, replica.model, gradient, self.gradients.finish), gradient)

    def _record_round(self, *, is_skipped: bool) -> None:
        """If a round has ended, publish it, and time it for `decentral compare`, which may raise SystemExit."""
        replica = self.replica
        if not replica.is_asynchronous and (is_skipped or self.optimizer_steps != replica.step_count):
            self.common.may_differ = True
        if replica.is_running:
            return
        if self._buffers is not None:
            with self._end_on_error(), replica.report_wait():
                self._buffers.see_round(replica.round)
        self.common.see_round()
        if self.log is not None:
            bytes_sent = replica.driver.bytes_sent[replica.node.peer.node]
            self.log.end_step(replica.waited_s, bytes_sent, replica.model.x.device)

    def skip_gradient(self) -> None:
        """Answer the round's next request without a gradient, because the loop has skipped its minibatch."""
        self.begin()
        self.step(None, None, skip=True)

    def finish_without_gradient(self) -> None:
        """Run the round under way to its end. This node communicates in it, but contributes no gradient."""
        while self.replica.is_running:
            self.step(None, None, skip=True)

    def abandon_round(self) -> None:
        """Withdraw a round that has begun; if it has sent anything, finish it without a gradient."""
        if not self.replica.withdraw():
            self.finish_without_gradient()

    def pause(self) -> None:
        """End the round under way, but not its segment, so that this rank can save alone. Newly loaded weights stay."""
        if self.replica.is_running:
            with self.loads.keep_written_weights():
                self.abandon_round()

    def drain(self) -> None:
        """End the segment under way, if any; all ranks call this together. Newly loaded weights stay."""
        replica = self.replica
        if replica.has_ended:
            return
        if not replica.node.is_in_segment:
            with self.loads.keep_written_weights():  # which brings them to x, if the parameters hold another vector
                return
        replica.read_weights()
        with self._resets.ignore_changes(), self.loads.keep_written_weights():
            self.abandon_round()
            try:
                with self._end_on_error(ExcludedNodeError, LostBarrierError):
                    replica.drain()
            except LostBarrierError as error:
                log_event(logging.WARNING, "not_measured", str(error))
            self.has_just_returned = False
        replica.model.point_together_at(replica.model.held_vector)

    def state_dict(self) -> dict[str, Any]:
        """Return the replica's state. It counts the resets that the next round would find."""
        return self.replica.state_dict(self._resets.preview())

    def end(self, why: str) -> None:
        """Refuse all further rounds, with the reason `why`, and remove the hooks from the parameters."""
        self.scaling.remove()
        self.gradients.close()
        self.gradients = GradientHooks()
        self.replica.end(why)

    def release(self) -> None:
        """Free what the rounds have used, after `end`. Later calls still raise the reason for the end."""
        self.loads.is_in_loop = bool  # it referred to this object
        self._resets = NoWatch()
        self.replica.release()

    @contextmanager
    def _end_on_error(self, *passing: type[Exception]) -> Iterator[None]:
        """Let an error of the replica within the context end all rounds, unless its class is among `passing`."""
        try:
            yield
        except passing:
            raise
        except BaseException as error:
            self.has_exited = isinstance(error, SystemExit)
            self.end(f"round {self.replica.round} failed ({type(error).__name__})")
            if isinstance(error, LostNeighborError) and not isinstance(error, ExcludedNodeError):
                raise self._explain_loss(error) from error
            raise
