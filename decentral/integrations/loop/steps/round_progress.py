"""What all kinds of rounds in a user's loop have in common: their number, waits, suspension and end."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from operator import attrgetter
from typing import Any

from torch import Tensor

from decentral.errors import ConfigError
from decentral.integrations.loop.measurement.step_log import StepLog
from decentral.integrations.loop.model.flat_model import FlatModel
from decentral.integrations.loop.optimizers.user_optimizer import Closure, UserOptimizer
from decentral.interface.algorithm import State
from decentral.runtime.node import NO_END, Node
from decentral.runtime.token_recovery import complete_state


class RoundObserver:
    """Is told of the course of a model's rounds; this one does nothing."""

    def before_loop(self) -> None:
        """Act when all ranks begin a loop of `optimizer.steps`."""

    def after_return(self) -> None:
        """Act when the node has come back with a neighbor's model."""

    def before_round(self) -> None:
        """Act before a round begins, or begins again."""

    def before_gradient(self) -> None:
        """Act when a round has begun, and awaits the loop's gradient."""

    def before_step(self) -> bool:
        """Act before the round is given a gradient; return True if it must leave the gradient out."""
        return False

    def after_round(self) -> None:
        """Act when a round has ended."""

    def has_loaded_weights(self) -> bool:
        """Return whether the model has weights that were loaded since the last round."""
        return False

    def has_written_weights(self) -> bool:
        """Return whether the model has other weights than after the last round, however they came there."""
        return False

    def before_mixing_loaded_weights(self) -> None:
        """Act before an asynchronous method mixes, outside of a step, weights that were just loaded."""


class GradientHooks:
    """Is told of the loop's passes, to average their gradients over the ranks of a node; these do nothing."""

    def see_forward(self, *, may_be_last: bool) -> None:
        """Prepare for a backward pass, which may be the last one before the step."""

    def finish(self, *, is_skipped: bool = False) -> None:
        """Complete the average, before a step or at the end of a pass that has none."""

    def end_step(self) -> None:
        """Forget the passes of that step."""

    def close(self) -> None:
        """Remove all hooks from the parameters."""


def _forward(name: str) -> Any:
    """Return a property that stands for an attribute of the node."""
    return property(attrgetter(f"node.{name}"), lambda self, value: setattr(self.node, name, value))


class RoundProgress(ABC):
    """The rounds of one wrapped model on this node.

    Attributes:
        round: number of rounds completed.
        origin: the round in which the algorithm last started anew; it counts its rounds from there.
        step_count: number of steps that this process has begun, whatever state it has loaded.
        answer_total: number of gradients that the loop has given.
        is_in_loop: True within a loop of `optimizer.steps`.
        has_just_returned: True from the node's return to the job until it begins a round with the others.
        shared: see `Node`.
        state: the algorithm's.
        is_suspended: True while the model holds the average of all nodes and must not be trained.
        waits_since: `monotonic()` when the node began to communicate, if it does so now.
        waited_s: seconds spent in communication so far, as far as computation did not hide it.
        ranks: of the node, which all make the same calls of this class.
        gradients: averages theirs, unless FSDP does.
        log: times the steps, if `decentral compare` started this rank.
    """

    state: State = _forward("state")
    round: int = _forward("round")
    origin: int = _forward("origin")
    waited_s: float = _forward("waited_s")
    waits_since: float | None = _forward("waits_since")
    replaces_optimizer = False  # whether the algorithm takes the local step itself
    sends_gradients = False  # whether the loop's gradient may reach other nodes without the optimizer's step
    is_in_no_sync = False  # whether the latest forward pass was within `model.no_sync()`
    is_plain = False  # whether the loop is an ordinary one, with DDP or without messages, and not gossip
    has_one_model = False  # whether all nodes have the same model after each round
    accumulates = False  # whether a step may only add up gradients for a later one
    needs_one_start = False  # whether all nodes must start from the same model
    needs_equal_models = is_asynchronous = works_on_request = False  # see `Algorithm`

    def __init__(self, node: Node, model: FlatModel, local: UserOptimizer) -> None:
        self.node = node
        self.shared = node.shared
        self._model = model
        self._local = local
        self.step_count = self.answer_total = 0
        self.is_suspended = self.is_in_loop = self.has_just_returned = False
        self.observer = RoundObserver()
        self._is_committed = False
        self.ranks = node.ranks
        self.gradients = GradientHooks()
        self.log: StepLog | None = None
        self._end_reason: str | None = None  # why no further round can begin

    @property
    def is_running(self) -> bool:
        """True from the beginning of a round to its end."""
        return self.node.is_running

    @property
    def has_memory(self) -> bool:
        """True if the algorithm carries more than the model from round to round."""
        return False

    @property
    @abstractmethod
    def committed(self) -> int:
        """Number of rounds that neighbors take part in, or will: those completed, and one with messages under way."""

    @property
    def keeps_gradients(self) -> bool:
        """True if the parameters' gradients await a later step."""
        return False

    @property
    def has_failed(self) -> bool:
        """True if no further round can begin."""
        return self._end_reason is not None

    @property
    def has_own_pace(self) -> bool:
        """True if nodes compute different numbers of gradients."""
        return self.is_asynchronous or self.works_on_request

    @abstractmethod
    def begin(self) -> None:
        """Begin a round, if none is under way, and run it up to its gradient.

        Raises:
            ConfigError: the model or the optimizer changed since it was wrapped, or the run has ended or is suspended.
            LostNeighborError: a neighbor failed or timed out.
        """

    def begin_once(self) -> bool:
        """Begin a round, if none is under way; return False if it has ended without a gradient."""
        return True

    def prepare(self) -> bool:
        """See `Node.prepare`."""
        return False

    def admit_until(self, round: int) -> None:
        """Take no neighbor back for this round or a later one."""
        self.node.last_round = round
        self.node.needs_handover = round != NO_END  # only its neighbors know how they have moved this limit

    def start_segment(self) -> None:
        """Start a segment of an asynchronous method, unless one is under way."""
        if self.is_asynchronous and not self.node.is_in_segment:
            self.node.start_segment()

    def abandon_round(self) -> None:
        """Withdraw a round that has begun; if it has sent anything, finish it without a gradient."""
        if not self.withdraw():
            self.finish_without_gradient()

    def pause(self) -> None:  # noqa: B027  only asynchronous methods have segments
        """End a round of a segment that goes on, without other ranks. Weights that were just loaded stay."""

    def drain(self) -> None:  # noqa: B027  only asynchronous methods have segments
        """End a segment that is under way; all ranks call it together. Weights that were just loaded stay."""

    @abstractmethod
    def begin_late(self, action: str = "step") -> None:
        """Begin a round after its loss was computed; `action` names the user's current action, for the message.

        Raises:
            ConfigError: the algorithm changes the model before its gradient, or as for `begin`.
        """

    def see_forward(self) -> None:  # noqa: B027  most methods have nothing to do
        """Prepare for the gradients of a further forward pass in a round that has begun."""

    @property
    def can_withdraw(self) -> bool:
        """True if a round that has begun can be begun again, as if it had not."""
        return False

    def restart(self, keep: Collection[str] | None = None) -> None:  # noqa: B027  plain loops have no such state
        """Make the state that of a run that starts from the present model; or only the fields other than `keep`."""

    def renew_own_model(self) -> None:  # noqa: B027
        """Set the parts of the state that start as copies of the model to the present model."""

    @abstractmethod
    def withdraw(self) -> bool:
        """Return to the end of the last round if one has begun since; False if it has already changed or sent anything.

        The next forward pass in training, or the next step, begins the round again.
        """

    @abstractmethod
    def answer_gradient(self, loss: Tensor | None, closure: Closure | None, skip: bool) -> None:
        """Use the parameters' `grad`, and run the round to its end.

        Args:
            loss: of the minibatch, `()`, if a closure returned it.
            closure: evaluates the loss again, if the user gave one.
            skip: True if the gradients overflowed under GradScaler: the node communicates, but ignores its gradient.
        """

    def skip_gradient(self) -> None:
        """Answer the round's next request for a gradient with none, since the loop has skipped its minibatch."""
        self.begin()
        self.answer_gradient(None, None, skip=True)

    @abstractmethod
    def finish_without_gradient(self) -> None:
        """Run the begun round to its end as one in which this node communicates, but has no gradient of its own."""

    def averaging_weight(self) -> tuple[Tensor, float | None]:
        """Return the node's summand of the averaged model `(d,)` and its weight; None if all nodes weigh the same."""
        weighted = self.node.algorithm.weighted_model(complete_state(self.node), self.node.peer)
        if weighted is None:
            return self._model.x, None
        summand, weight = weighted
        if self.observer.has_loaded_weights():  # which the method's own models, such as tokens, do not have yet
            summand = self._model.x * weight
        return summand, weight

    def end(self, why: str) -> None:
        """Refuse all further rounds, for the reason `why`."""
        self.node.withdraw()
        self.gradients.close()
        self.gradients = GradientHooks()
        self._end_reason = self._end_reason or why

    def check_can_begin(self) -> None:
        """Raise ConfigError if no round can begin now."""
        if self.is_suspended:
            raise ConfigError(
                "found a training step within decentral.evaluate_averaged, at whose end the node's own model is given "
                "back; train after the with block"
            )
        if self._end_reason is not None:
            raise ConfigError(f"no further step can be taken: {self._end_reason}")

    def log_round(self) -> None:
        """Record the end of a round; raise SystemExit if the measurement ends with it."""
        if self.log is not None and not self.is_running:
            self.log.end_step(self.waited_s, self.node.driver.bytes_sent[self.node.peer.node], self.state.x.device)

    @contextmanager
    def commit(self) -> Iterator[None]:
        """Count the round as committed within the context, so that ranks in `finish_steps` take part in it."""
        self._is_committed = True
        try:
            yield
        finally:
            self._is_committed = False

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """Refuse training within the context."""
        self.is_suspended = True
        try:
            yield
        finally:
            self.is_suspended = False

    @contextmanager
    def wait_since(self, since: float) -> Iterator[None]:
        """Count as waiting for other nodes within the context, so that a long wait is reported."""
        self.waits_since = since
        try:
            yield
        finally:
            self.waits_since = None
