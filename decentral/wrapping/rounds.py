"""Runs one node's algorithm within the user's loop, which answers the algorithm's `Gradient`.

A round begins with the first forward pass in training after the last step, so that whatever the algorithm does before
its gradient is done by then: combine-then-adapt mixes, adapt-while-communicate posts. It ends in `optimizer.step()`.
Between rounds, the model is the state's x and no message is under way: evaluate, save and load the model there.
"""

from collections.abc import Callable, Collection
from dataclasses import fields
from time import monotonic
from typing import Any

import torch
from torch import Tensor

from decentral.algorithms.gossip.dsgd import DSGD
from decentral.algorithms.gossip.hierarchical import Hierarchical
from decentral.algorithms.gossip.sparta import Sparta
from decentral.drivers.driver import FinishedStep, Step, advance_step
from decentral.drivers.rank import RankDriver
from decentral.errors import ConfigError, LostNeighborError
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Computation, Effect, Gradient, LossAndGradient, Peer
from decentral.launch.step_counts import StepCounts
from decentral.training.bitwise_equality import is_bitwise_equal
from decentral.training.sparsity import replaces_optimizer
from decentral.training.state_serialization import pack
from decentral.training.step_checks import check_step
from decentral.wrapping.first_gradient import FirstGradientCheck
from decentral.wrapping.flat_model import FlatModel
from decentral.wrapping.needed_samples import refuse_samples
from decentral.wrapping.round_progress import RoundProgress, get_own_fields
from decentral.wrapping.rounded_messages import RoundedMessages
from decentral.wrapping.user_optimizer import Closure, GradientAnswer, UserOptimizer

MAX_ROUNDS_WITHOUT_GRADIENT = 1_000_000
MEMORYLESS_ALGORITHMS = (DSGD, Hierarchical, Sparta)
"""Algorithms whose next round needs nothing of the State but the model."""


class RoundRunner(RoundProgress):
    """The rounds of an algorithm that awaits its gradients."""

    def __init__(
        self,
        algorithm: Algorithm,
        driver: RankDriver,
        peer: Peer,
        model: FlatModel,
        local: UserOptimizer,
        first_gradient: FirstGradientCheck,
        counts: StepCounts,
        explain_loss: Callable[[LostNeighborError], LostNeighborError],
    ) -> None:
        super().__init__()
        self.state: State = algorithm.init(model.x, peer)
        self._algorithm, self._driver, self._peer, self._model, self._local = algorithm, driver, peer, model, local
        self._first_gradient, self._counts, self._explain_loss = first_gradient, counts, explain_loss
        self.replaces_optimizer = replaces_optimizer(algorithm)
        self._answer = (
            RoundedMessages(driver.answer, model.x, model.dtype).answer if model.is_rounded else driver.answer
        )
        local.gather = lambda numbers: driver.gather({peer.node: numbers})
        self.needs_equal_models = algorithm.needs_equal_models
        self.needs_one_start = algorithm.needs_common_init or algorithm.needs_equal_models
        self._step: Step | None = None
        self._pending_gradient: Gradient | None = None
        self._gradients: list[Tensor] = []  # by Gradient effect of a step
        self._answer_count = 0
        self._effect_count = 0  # other effects of the step so far
        self._before: list[object] = []  # what `_observe_state` returned when the step began

    @property
    def algorithm(self) -> Algorithm:
        return self._algorithm

    @property
    def is_running(self) -> bool:
        """True from the beginning of a round to its end."""
        return self._step is not None

    @property
    def committed(self) -> int:
        """Number of rounds that neighbors take part in, or will: those completed, and one with messages under way."""
        return self.round + (self.is_running and (self._effect_count > 0 or self._is_committed))

    def begin(self) -> None:
        """Begin a round, if none is under way, and run it up to its gradient.

        Raises:
            ConfigError: the model or the optimizer changed since it was wrapped, or the run has ended or is suspended.
            LostNeighborError: a neighbor failed or timed out.
        """
        if self.is_suspended or not self.is_running:
            self._prepare()
            self._start()

    def begin_late(self, action: str = "step") -> None:
        """Begin a round after its loss was computed; `action` names the user's current action, for the message.

        Raises:
            ConfigError: the algorithm changes the model before its gradient, or as for `begin`.
        """
        if self.is_running and not self.is_suspended:
            return
        self._prepare()
        x = self._model.x
        before = x._version
        self._start()
        at = self._pending_gradient.at if self._pending_gradient is not None else None
        if at is not x or x._version != before:
            self.end("an earlier step failed")
            raise ConfigError(
                f"{type(self._algorithm).__name__} moves the model before its gradient, but no forward pass of the "
                f"model in training mode (model.train(), gradients enabled) was seen before this {action}; call the "
                "model itself (compile it before it is wrapped), or optimizer.begin_round() before the loss is computed"
            )

    def _prepare(self) -> None:
        """Check that a round can begin, and bring the vector up to date."""
        self.check_can_begin()
        self._model.check_unchanged()
        self._model.read_parameters()
        self.observer.before_round()

    @property
    def can_withdraw(self) -> bool:
        has_moved = self._pending_gradient is None or self._pending_gradient.at is not self._model.x
        return not (has_moved or self._effect_count or self._answer_count) and self._observe_state() == self._before

    def withdraw(self) -> bool:
        """Return to the end of the last round if one has begun since; False if it has already changed or sent anything.

        The next forward pass in training, or the next step, begins the round again.
        """
        if self._step is None:
            return True
        if not self.can_withdraw:
            return False
        self._step.close()
        self._step = self._pending_gradient = None
        return True

    def restart(self, keep: Collection[str] | None = None) -> None:
        kept = {name: getattr(self.state, name) for name in keep or ()}
        self.state = self._create_state()
        for name, value in kept.items():
            setattr(self.state, name, value)
        if keep is None:
            self.origin = self.round

    @torch.no_grad()
    def renew_own_model(self) -> None:
        x = self._model.x
        weights = x.clone()
        x.neg_()
        others = _list_tensors(self._create_state())
        x.copy_(weights)
        fresh = _list_tensors(self._create_state())
        for name, tensor in _list_tensors(self.state).items():
            if name in fresh and not is_bitwise_equal(fresh[name], others[name]):
                tensor.copy_(fresh[name])

    @torch.no_grad()
    def _create_state(self) -> State:
        self._peer.round = 0
        return self._algorithm.init(self._model.x, self._peer)

    def _observe_state(self) -> list[object]:
        """Return the versions of the state's tensors, and its other values: they differ once the state has changed."""
        names = (field.name for field in fields(self.state) if field.name != "local")
        return [_observe(getattr(self.state, name)) for name in names]

    def _start(self) -> None:
        for _ in range(MAX_ROUNDS_WITHOUT_GRADIENT):
            self._peer.round = self.round - self.origin
            self._driver.begin_round(self.round)
            self._before, self._effect_count = self._observe_state(), 0
            self._step, self._answer_count = self._algorithm.step(self.state, self._peer), 0
            self._advance(None)
            if self._pending_gradient is not None:
                self.observer.before_gradient()
                return
        raise RuntimeError(
            f"{type(self._algorithm).__name__} requested no gradient in {MAX_ROUNDS_WITHOUT_GRADIENT} rounds"
        )

    def answer_gradient(self, loss: Tensor | None, closure: Closure | None, skip: bool) -> None:
        """Answer the pending gradient with the parameters' `grad`, and run the round to its end.

        Args:
            loss: of the minibatch, `()`, if a closure returned it.
            closure: evaluates the loss again, if the user gave one.
            skip: True if the gradients overflowed under GradScaler: the node communicates, but ignores its gradient.
        """
        skip |= self.observer.before_step()
        self.step_count += 1
        assert self._pending_gradient is not None
        self._model.read_parameters()  # the forward pass may have changed them, as by a limit on their norm
        gradient = self._next_gradient()
        if skip:
            gradient.zero_()
        else:
            self._model.write_gradient(gradient)
            self._first_gradient.record(gradient)
        loss = torch.zeros((), dtype=gradient.dtype) if loss is None else loss.detach()
        self._local.answer = GradientAnswer(gradient, gradient._version, skip, loss, closure)
        self._pending_gradient = None
        self._advance(LossAndGradient(loss, gradient))
        self._local.answer = None
        self._first_gradient.compare()
        self.log_round(self._driver.bytes_sent[self._peer.node])

    def finish_without_gradient(self) -> None:
        """Run the begun round to its end as one in which this node communicates, but takes no step of its own."""
        while self.is_running:
            self.answer_gradient(None, None, skip=True)

    @property
    def has_memory(self) -> bool:
        """True if the algorithm carries more than the model from round to round."""
        return bool(get_own_fields(self.state)) and not isinstance(self._algorithm, MEMORYLESS_ALGORITHMS)

    def averaging_weight(self) -> tuple[Tensor, float | None]:
        """Return the node's summand of the averaged model `(d,)` and its weight; None if all nodes weigh the same."""
        return self._algorithm.weighted_model(self.state, self._peer) or (self._model.x, None)

    def end(self, why: str) -> None:
        """Refuse all further rounds, for the reason `why`."""
        if self._step is None or self._pending_gradient is not None:  # the user's loop had the model last
            self._model.read_parameters()
        if self._step is not None:
            self._step.close()
        self._step = self._pending_gradient = None
        super().end(why)
        self._model.point_at(self._model.x)

    @torch.no_grad()
    def _advance(self, answer: Any) -> None:
        """Perform the step's effects up to its next gradient or its end."""
        assert self._step is not None
        try:
            while not isinstance(effect := advance_step(self._step, answer), FinishedStep):
                if isinstance(effect, Gradient):
                    self._pending_gradient = effect
                    self._model.point_at(effect.at)
                    return
                if isinstance(effect, Computation):  # in a later round than the trial had
                    refuse_samples(self._algorithm, type(effect).__name__)
                answer = self._communicate(effect)
            self._driver.end_round()
        except BaseException as error:
            self.end(f"round {self.round} failed ({type(error).__name__})")
            if isinstance(error, LostNeighborError):
                raise self._explain_loss(error) from error
            raise
        self._step = None
        self.round += 1
        node = self._peer.node
        check_step(self._algorithm, {node: self.state}, {node: self._model.x}, {node: effect.loss})
        self._model.point_at(self.state.x)
        self.observer.after_round()

    def _communicate(self, effect: Effect[Any]) -> object:
        self._effect_count += 1
        if self._counts.is_asked and self._effect_count == 1:
            self._counts.publish()
        self.waits_since = monotonic()  # as by `wait_since`, which would cost more in each step
        try:
            return self._answer(effect)
        finally:
            self.waited_s += monotonic() - self.waits_since
            self.waits_since = None

    def _next_gradient(self) -> Tensor:
        if self._answer_count == len(self._gradients):
            self._gradients.append(torch.empty_like(self._model.x))
        self._answer_count += 1
        return self._gradients[self._answer_count - 1]


def _list_tensors(state: State) -> dict[str, Tensor]:
    """Return the tensors of a state by name, without the model's and the local optimizer's."""
    return pack(get_own_fields(state), "state", state.x.device)[1]


def _observe(value: Any) -> object:
    match value:
        case Tensor():
            return id(value), value._version
        case dict():
            return [(key, _observe(item)) for key, item in value.items()]
        case list() | tuple():
            return [_observe(item) for item in value]
        case None | bool() | int() | float() | str():
            return value
    return id(value)
