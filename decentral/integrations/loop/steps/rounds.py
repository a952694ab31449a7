"""Runs the rounds of a `Node` from within the user's loop, which computes the gradients that the algorithm requests.

A round begins with the first forward pass in training after the last step. So whatever the algorithm does before its
gradient is done before that pass: combine-then-adapt mixes, and adapt-while-communicate posts its messages. The round
ends in `optimizer.step()`. Between rounds, the model is the state's x and no message of a synchronous method is under
way, so that is the place to evaluate, save and load the model.
"""

import logging
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, TypeVar

import torch
from torch import Tensor

from decentral.errors import ConfigError, ExcludedNodeError, LostMeetingError, LostNeighborError
from decentral.integrations.loop.arguments.needed_samples import refuse_samples
from decentral.integrations.loop.model.flat_model import FlatModel
from decentral.integrations.loop.optimizers.closures import repeat_closure
from decentral.integrations.loop.optimizers.scaling_watch import ScalingWatch
from decentral.integrations.loop.optimizers.user_optimizer import Closure, GradientAnswer, UserOptimizer
from decentral.integrations.loop.steps.first_gradient import FirstGradientCheck
from decentral.integrations.loop.steps.round_progress import RoundProgress
from decentral.integrations.loop.steps.rounded_messages import RoundedMessages
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Computation, Gradient, LossAndGradient, RepeatedGradient
from decentral.runtime.bitwise_equality import is_bitwise_equal
from decentral.runtime.events import log_event
from decentral.runtime.method_state import get_own_fields, list_tensors, observe_state
from decentral.runtime.node import Node
from decentral.runtime.reset_watch import ResetWatch
from decentral.runtime.statistics import measure_distances

T = TypeVar("T")
MAX_ROUNDS_WITHOUT_GRADIENT = 1_000_000
"""Consecutive rounds without a request for a gradient, after which a method is taken to be in an endless loop."""


class RoundRunner(RoundProgress):
    """Runs the rounds of a decentralized method, and answers its requests with the gradients of the user's loop.

    `RoundProgress` documents the public methods and attributes. A segment is a series of rounds of an asynchronous
    method, at whose end no message is in flight.

    Args:
        local: the user's optimizer, as the algorithm's local optimizer.
        first_gradient: checks the loop's first gradient for common mistakes.
        explain_loss: turns the error of a lost neighbor into an error that says why the neighbor is gone.
    """

    def __init__(
        self,
        node: Node,
        model: FlatModel,
        local: UserOptimizer,
        first_gradient: FirstGradientCheck,
        explain_loss: Callable[[LostNeighborError], LostNeighborError],
    ) -> None:
        super().__init__(node, model, local)
        self._first_gradient = first_gradient
        self._explain_loss = explain_loss
        algorithm = node.algorithm
        driver = node.driver
        node_number = node.peer.node
        self.replaces_optimizer = algorithm.stepping_method.replaces_optimizer
        if model.dtype != model.x.dtype and not algorithm.stepping_method.amplifies_rounding:
            node.register_effect_hook(RoundedMessages(model.x, model.dtype).answer)
        measure_distances(node)
        if algorithm.stepping_method.follows_resets and len(model.x):
            dtypes = [parameter.dtype for parameter in model.parameters]
            node.reset_watch = ResetWatch(
                model.x, model.layout, dtypes, node.peer.resets, not algorithm.is_asynchronous
            )
        if algorithm.stepping_method.follows_clipping and node.peer.nodes > 1 and not model.is_sharded:
            self.scaling = ScalingWatch(model.parameters)
            node.peer.pop_scaled_gradient = self.scaling.pop

        local.gather = lambda numbers: driver.gather({node_number: numbers})
        self.is_asynchronous = algorithm.is_asynchronous
        self.works_on_request = algorithm.works_on_request
        self.needs_equal_models = algorithm.needs_equal_models
        self.needs_one_start = algorithm.needs_common_init or algorithm.needs_equal_models
        self._gradients: list[Tensor] = []  # a reused buffer for each `Gradient` request of a round
        self._answer_count = 0  # gradients given in the round under way
        self._reads_gradient = algorithm.reads_gradient
        self.sends_gradients = algorithm.reads_gradient or self.replaces_optimizer
        self._state_at_begin: list[object] = []  # what `observe_state` returned when the round began
        # Whether a rank of the node has changed or sent anything before this round's gradient. It stays None unless the
        # method is asynchronous and the node has several ranks, because only then can the ranks differ in this.
        self._has_any_rank_acted: bool | None = None

    @property
    def algorithm(self) -> Algorithm:
        return self.node.algorithm

    @property
    def committed(self) -> int:
        completed = self.node.round
        involves_others = self.is_running and (self.node.effect_count > 0 or self._is_committed)
        return completed + 1 if involves_others else completed

    def begin(self) -> None:
        if self.is_suspended or not self.is_running:
            self._prepare()
            self._start()

    def begin_once(self) -> bool:
        if not self.is_running:
            self._check_and_read()
            self.observer.before_round()
            self._start_once()
        return self.is_running

    def prepare(self) -> bool:
        if not self.node.survives:
            return False
        self._check_and_read()
        return self._prepare_node()

    def _prepare_node(self) -> bool:
        """Let the node rejoin the job if it was left out; return whether it has just come back."""
        if not self.node.survives:
            return False
        self.before_return()
        if not self._run(self.node.prepare):
            return False
        self._model.point_together_at(self._model.x)
        self.has_just_returned = True
        self.observer.after_return()
        return True

    def pause(self) -> None:
        if self.is_running:
            with self.observer.keep_written_weights():
                self.abandon_round()

    def drain(self) -> None:
        if self.has_failed:
            return
        if not self.node.is_in_segment:
            with self.observer.keep_written_weights():  # which brings them to x, if the parameters hold another vector
                return
        self._model.read_parameters()
        with self.node.reset_watch.ignore_changes(), self.observer.keep_written_weights():
            self._end_segment()
        self._model.point_together_at(self._model.held_vector)

    def _end_segment(self) -> None:
        """Abandon the round under way, and end the segment with the other nodes. The parameters then hold x."""
        self.abandon_round()
        self._model.read_parameters()
        try:
            self._run(self.node.drain, ExcludedNodeError, LostMeetingError)
        except LostMeetingError as error:
            log_event(logging.WARNING, "not_measured", str(error))
        finally:
            self._model.point_at(self._model.x)
        self.has_just_returned = False

    def begin_late(self, action: str = "step") -> None:
        if self.is_running and not self.is_suspended:
            return
        self._prepare()
        x = self._model.x
        version_before = x._version
        self._start()
        if self.node.request is None or self.node.request.at is not x or x._version != version_before:
            self.end("an earlier step failed")
            raise ConfigError(
                f"{type(self.algorithm).__name__} moves the model before its gradient, but no forward pass of the "
                f"model in training mode (model.train(), gradients enabled) was seen before this {action}; call the "
                "model itself (compile it before it is wrapped), or optimizer.begin_round() before the loss is computed"
            )

    def _prepare(self) -> None:
        """Check that a round can begin, read the parameters into x, and let the node and the observer prepare."""
        self._check_and_read()
        if self.works_on_request and not self.is_in_loop:
            raise ConfigError(
                f"with {type(self.algorithm).__name__} a node computes when a token or a job reaches it, which a loop "
                "of its own length cannot know; write `for step in optimizer.steps(n)`, and run other passes with "
                "model.eval() or torch.no_grad()"
            )
        if not self.node.is_prepared:
            self._prepare_node()
        self.observer.before_round()

    def _check_and_read(self) -> None:
        """Check that a round can begin and that the model is as it was wrapped; read the parameters into x."""
        self.check_can_begin()
        self._model.check_unchanged()
        self._model.read_parameters()

    @property
    def can_withdraw(self) -> bool:
        if self._has_any_rank_acted is not None:
            return self.is_running and not (self._has_any_rank_acted or self._answer_count)
        return self._is_untouched

    @property
    def _is_untouched(self) -> bool:
        """Whether the round under way has neither changed nor sent anything at this rank."""
        has_moved = self.node.request is None or self.node.request.at is not self._model.x
        return (
            not (has_moved or self.node.effect_count or self._answer_count)
            and observe_state(self.state) == self._state_at_begin
        )

    def withdraw(self) -> bool:
        if self.is_running and not self.can_withdraw:
            return False
        self.node.withdraw()
        return True

    @torch.no_grad()
    def restart(self, keep: Collection[str] | None = None) -> None:
        self.node.restart(None if keep is None else {name: getattr(self.state, name) for name in keep})

    @torch.no_grad()
    def renew_own_model(self) -> None:
        x = self._model.x
        self.node.driver.finish_exchanges()
        # The script has replaced the weights, so only those tensors of the state that derive from them are renewed.
        # To find them, `init` is called twice: such a tensor gets other values for -x than for x.
        self._model.x = x.neg()
        try:
            of_negated_model = list_tensors(self._create_state())
        finally:
            self._model.x = x
        fresh = list_tensors(self._create_state())
        for name, tensor in list_tensors(self.state).items():
            if name in fresh and not is_bitwise_equal(fresh[name], of_negated_model[name]):
                tensor.copy_(fresh[name])
        self.node.reset_watch.forget()
        self.algorithm.follow_jump(self.state)

    @torch.no_grad()
    def _create_state(self) -> State:
        """Return the state that the algorithm would start with at the present x, without giving it to the node."""
        self.node.peer.round = 0  # the node sets the true round again when its next step begins
        return self.algorithm.init(self._model.x, self.node.peer)

    def _start(self) -> None:
        """Run rounds until a round requests a gradient."""
        for _ in range(MAX_ROUNDS_WITHOUT_GRADIENT):
            self._start_once()
            if self.is_running:
                return
        raise RuntimeError(
            f"{type(self.algorithm).__name__} requested no gradient in {MAX_ROUNDS_WITHOUT_GRADIENT} rounds"
        )

    def _start_once(self) -> None:
        """Begin one round, and run it up to its first request or to its end."""
        self._state_at_begin = observe_state(self.state)
        self._answer_count = 0
        if self.works_on_request:  # such a round counts as a step even if it requests no gradient
            self.step_count += 1
        self.has_just_returned = False  # the others count on this node from the beginning of its first round
        self._advance(self.node.begin)
        if self.is_asynchronous and self.ranks.size > 1:  # what a rank does first may depend on what has reached it
            self._has_any_rank_acted = self.ranks.any("a step", not self._is_untouched)
        if self.is_running:
            self.observer.before_gradient()

    def answer_gradient(self, loss: Tensor | None, closure: Closure | None, skip: bool) -> None:
        self._model.adopt_moved()  # by the forward pass
        # If one rank of the node skips its gradient, all do.
        skip = self.ranks.any("a step", self.observer.before_step() or skip)
        if not self.works_on_request:
            self.step_count += 1
        assert self.is_running
        self._model.read_parameters()  # the forward pass may have changed the parameters, as `max_norm` does
        gradient = self._next_gradient()
        if self._reads_gradient and skip:
            gradient.zero_()
        elif self._reads_gradient:
            self._model.write_gradient(gradient)
        if not skip:
            self._first_gradient.record(self._model.iterate_gradients())
        loss = torch.zeros((), dtype=gradient.dtype, device="cpu") if loss is None else loss.detach()
        self._local.answer = GradientAnswer(gradient, gradient._version, skip, loss, closure)
        self._advance(partial(self.node.answer, LossAndGradient(loss, gradient)))
        while isinstance(self.node.request, RepeatedGradient):
            self._advance(partial(self.node.answer, self._repeat_gradient(closure, skip)))
        self._local.answer = None
        self._first_gradient.compare()
        self.log_round()

    def _repeat_gradient(self, closure: Closure | None, skip: bool) -> LossAndGradient:
        """Return the loss and the gradient of the last minibatch at the model's present weights, by the closure."""
        gradient = torch.zeros_like(self._model.x)
        if skip:
            return LossAndGradient(gradient.new_zeros(()), gradient)
        if closure is None:
            self._model.point_at(self._model.x)
            self.end("an earlier step failed")
            raise ConfigError(
                f"{type(self.algorithm).__name__} needs a second gradient of each minibatch, at other weights; compute "
                "loss and gradients in a function, and call optimizer.step(closure)"
            )
        loss = repeat_closure(closure, self._model, gradient, self.gradients.finish)
        return LossAndGradient(loss, gradient)

    def finish_without_gradient(self) -> None:
        while self.is_running:
            self.answer_gradient(None, None, skip=True)

    @property
    def has_memory(self) -> bool:
        return bool(get_own_fields(self.state)) and self.algorithm.has_memory

    def end(self, why: str) -> None:
        self._model.read_parameters()
        super().end(why)
        self._model.point_at(self._model.x)

    def _advance(self, proceed: Callable[[], Computation[Any] | None]) -> None:
        """Run the node to its next request or to the end of its round, by calling `proceed`.

        The parameters then hold the point at which the gradient is requested, or x if the round has ended.
        """
        request = self._run(proceed)
        if request is not None and not isinstance(request, Gradient | RepeatedGradient):
            self.end("an earlier step failed")
            refuse_samples(self.algorithm, type(request).__name__)  # the trial in `wrap` did not reach this round
        weights = self._model.x if request is None else request.at
        self._run(partial(self._model.point_together_at, weights))
        if request is None:
            self.observer.after_round()

    def _run(self, action: Callable[[], T], *passing: type[Exception]) -> T:
        """Call `action` without autograd. An error ends all rounds, unless its class is among `passing`."""
        try:
            with torch.no_grad():
                return action()
        except passing:
            raise
        except BaseException as error:
            self._model.point_at(self._model.x)  # x is newer than the parameters, which `end` would read into x
            self.has_exited = isinstance(error, SystemExit)
            self.end(f"round {self.round} failed ({type(error).__name__})")
            if isinstance(error, LostNeighborError) and not isinstance(error, ExcludedNodeError):
                raise self._explain_loss(error) from error
            raise

    def _next_gradient(self) -> Tensor:
        """Return the buffer `(d,)` for the round's next gradient, and count the gradient as given."""
        if self._answer_count == len(self._gradients):
            x = self._model.x
            # If the algorithm never reads the gradient, a placeholder without memory stands for the parameters' `grad`.
            self._gradients.append(torch.empty_like(x) if self._reads_gradient else x.new_zeros(()).expand_as(x))
        self._answer_count += 1
        return self._gradients[self._answer_count - 1]
