"""`RoundProgress`, the interface through which a wrapped model and its optimizer run rounds, and its hooks.

A round is one step of the method: it begins at a forward pass and ends in `optimizer.step()`. An asynchronous method
runs its rounds in segments, between which no message is in flight. `RoundRunner` in `rounds.py` implements the
interface for decentralized methods, and `PlainRounds` in `ddp/plain_rounds.py` for DDP and for training without
messages. A round may also ask for several minibatches, and then spans several calls of `optimizer.step()`, or for none.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from operator import attrgetter
from typing import Any

from torch import Tensor

from decentral.errors import ConfigError
from decentral.integrations.loop.measurement.step_log import StepLog
from decentral.integrations.loop.model.flat_model import FlatModel
from decentral.integrations.loop.optimizers.scaling_watch import ScalingWatch
from decentral.integrations.loop.optimizers.user_optimizer import Closure, UserOptimizer
from decentral.interface.algorithm import State
from decentral.runtime.node import NO_END, Node
from decentral.runtime.token_recovery import complete_state


class RoundObserver:
    """Hooks that are called in the course of a model's rounds, to follow loads of weights. The defaults do nothing."""

    def before_loop(self) -> None:
        """Called when all ranks begin a loop of `optimizer.steps`."""

    def after_return(self) -> None:
        """Called when the node has come back to the job, or has restarted from the nodes' newest checkpoint."""

    def before_round(self) -> None:
        """Called before a round begins, also if the round was withdrawn and begins again."""

    def before_gradient(self) -> None:
        """Called when a round has begun and awaits the loop's gradient."""

    def before_step(self) -> bool:
        """Called before the round is given a gradient. Return True if the round must leave the gradient out."""
        return False

    def after_round(self) -> None:
        """Called when a round has ended."""

    def has_loaded_weights(self) -> bool:
        """Return whether the model has weights that were loaded since the last round."""
        return False

    @contextmanager
    def keep_written_weights(self) -> Iterator[None]:
        """If the script has loaded or written weights since the last round, restore them at the end of the context.

        `pause` and `drain` let the method finish its communication, which may overwrite the weights that the script has
        just set, for example by `load_state_dict`. Within a segment, all ranks of the node must enter together.
        """
        yield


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


def _forward(name: str) -> Any:
    """Return a property that reads and writes the attribute `name` of `self.node`."""
    return property(attrgetter(f"node.{name}"), lambda self, value: setattr(self.node, name, value))


class RoundProgress(ABC):
    """The rounds of one wrapped model on this node.

    Attributes:
        round: number of rounds completed.
        origin: the round in which the algorithm last started anew; the algorithm counts its rounds from there.
        step_count: number of steps that this process has begun. A step begins when the round gets a gradient or is told
            to go without one, not at the forward pass. If `works_on_request`, each round that begins counts instead.
            Loading a checkpoint does not change the number.
        answer_total: number of gradients that the loop has given by `optimizer.step()`. Unlike `step_count`, it leaves
            out the requests that `skip_gradient` and `finish_without_gradient` have answered.
        is_in_loop: True within a loop of `optimizer.steps`.
        has_exited: True if the script has called `sys.exit` within a round, as the handler of a signal may.
        has_just_returned: True from the node's return to the job until it begins a round with the others.
        shared: the objects whose states a node that comes back takes from a neighbor, by name.
        state: the algorithm's `State`.
        is_suspended: True while the model holds the average of all nodes and must not be trained.
        waits_since: `monotonic()` when the node began to communicate; None while it does not communicate.
        waited_s: seconds spent in communication so far, as far as computation did not hide it.
        ranks: the processes of this node, which all make the same calls of this class.
        observer: is told of the beginning and the end of each round.
        before_return: called before the node gives up its state for a neighbor's, to come back to the job.
        gradients: averages the gradients over the node's ranks, unless FSDP does that.
        log: times the steps if `decentral compare` started this rank; otherwise None.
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
    needs_equal_models = False  # the `Algorithm`'s trait of this name
    is_asynchronous = False  # whether each node steps at its own pace
    works_on_request = False  # whether a node computes only when a token or a job reaches it

    def __init__(self, node: Node, model: FlatModel, local: UserOptimizer) -> None:
        self.node = node
        self.shared = node.shared
        self._model = model
        self._local = local
        self.step_count = 0
        self.answer_total = 0
        self.is_suspended = False
        self.is_in_loop = False
        self.has_exited = False
        self.has_just_returned = False
        self.observer = RoundObserver()
        self.before_return: Callable[[], None] = lambda: None
        self._is_committed = False
        self.ranks = node.ranks
        self.gradients = GradientHooks()
        self.scaling = ScalingWatch(())  # it has parameters if the method follows clipping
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
        """Number of rounds that the neighbors must take part in; ranks that have run out of data read it to keep up.

        These are the completed rounds, and the round under way once it has communicated or while `commit` is in force.
        """

    @property
    def keeps_gradients(self) -> bool:
        """True if the parameters' gradients are being accumulated for a later step, and must not be zeroed."""
        return False

    @property
    def has_failed(self) -> bool:
        """True after `end`, when no further round can begin."""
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
        """Begin one round, if none is under way; return False if the round has ended without asking for a gradient.

        Unlike `begin`, it does not go on until a round asks, so `optimizer.steps` can check its budget between rounds.
        """
        return True

    def prepare(self) -> bool:
        """Rejoin the job if the others went on without this node; return whether the node has just come back."""
        return False

    def admit_until(self, round: int) -> None:
        """Let lost nodes, this one too, rejoin only for rounds before `round`; `NO_END` removes the limit.

        A loop of `optimizer.steps` that runs for a given time sets the limit to its present end.
        """
        self.node.last_round = round
        self.node.is_timed = round != NO_END

    def start_segment(self) -> None:
        """Start a segment if the method is asynchronous and no segment is under way."""
        if self.is_asynchronous and not self.node.is_in_segment:
            self.node.start_segment()

    def abandon_round(self) -> None:
        """Withdraw a round that has begun; if it has sent anything, finish it without a gradient."""
        if not self.withdraw():
            self.finish_without_gradient()

    def pause(self) -> None:  # noqa: B027  only asynchronous methods have segments
        """End the round under way, but not its segment, so that this rank can save alone. Newly loaded weights stay."""

    def drain(self) -> None:  # noqa: B027  only asynchronous methods have segments
        """End the segment under way, if any; all ranks call this together. Newly loaded weights stay."""

    @abstractmethod
    def begin_late(self, action: str = "step") -> None:
        """Begin a round although its loss has been computed already, because no forward pass has begun the round.

        Args:
            action: what the script is doing now, for the error message.

        Raises:
            ConfigError: the algorithm changes the model before its gradient, or as for `begin`.
        """

    def see_forward(self) -> None:  # noqa: B027  most methods have nothing to do
        """Prepare for the gradients of a further forward pass in a round that has begun."""

    @property
    def can_withdraw(self) -> bool:
        """True if the round under way has neither changed nor sent anything, so that `withdraw` can undo it."""
        return False

    def restart(self, keep: Collection[str] | None = None) -> None:  # noqa: B027  plain loops have no such state
        """Initialize the algorithm's state anew from the present model, except for the fields named in `keep`."""

    def renew_own_model(self) -> None:  # noqa: B027
        """Set those tensors of the algorithm's state that start as copies of the model to the present model."""

    @abstractmethod
    def withdraw(self) -> bool:
        """Undo the beginning of the round under way, if any; return False if the round has changed or sent anything.

        The next forward pass in training, or the next step, begins a withdrawn round again.
        """

    @abstractmethod
    def answer_gradient(self, loss: Tensor | None, closure: Closure | None, skip: bool) -> None:
        """Give the round the parameters' `grad`, and run the round to its end or to its request for another minibatch.

        Args:
            loss: `()`, the loss of the minibatch, if a closure returned it.
            closure: evaluates the loss again; None if the user gave no closure.
            skip: True if the node communicates but ignores its gradient, as after an overflow under GradScaler.
        """

    def skip_gradient(self) -> None:
        """Answer the round's next request without a gradient, because the loop has skipped its minibatch."""
        self.begin()
        self.answer_gradient(None, None, skip=True)

    @abstractmethod
    def finish_without_gradient(self) -> None:
        """Run the round under way to its end. This node communicates in it, but contributes no gradient."""

    def averaging_weight(self) -> tuple[Tensor, float | None]:
        """Return this node's summand `(d,)` of the averaged model, and its weight, or None for equal weights."""
        weighted = self.node.algorithm.weighted_model(complete_state(self.node), self.node.peer)
        if weighted is None:
            return self._model.x, None
        summand, weight = weighted
        if self.observer.has_loaded_weights():  # the method's own models, such as tokens, lack these weights so far
            summand = self._model.x * weight
        return summand, weight

    def end(self, why: str) -> None:
        """Give up the round under way and refuse all further rounds; later errors quote `why` as the reason."""
        self.node.withdraw()
        self.scaling.remove()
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
        """Record a round that has ended for `decentral compare`; raise SystemExit if the measurement is complete."""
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
        """Mark this node as waiting since the `monotonic()` time `since`, so that a long wait is reported."""
        self.waits_since = since
        try:
            yield
        finally:
            self.waits_since = None
