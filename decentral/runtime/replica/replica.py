"""`Replica`: one model on one rank. It is told what happens to the model, and infers nothing.

    replica.begin()         # the method runs until it needs a gradient, and may mix or send before that
    loss.backward()
    replica.step()          # the method gets the gradient, and runs to the end of its round

A *round* is one step of the method. Between two rounds the parameters hold the node's model, and no message of a
synchronous method is in flight, so that is the place to average, save and load. An asynchronous method runs its rounds
in *segments*; `drain` ends one, and leaves no message in flight.

An experiment calls these methods from its own loop. Under `decentral.wrap`, the `Watcher` calls them for the script.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from operator import attrgetter
from time import monotonic
from typing import Any

import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.local_problem import ScaledGradient
from decentral.interface.peer import Computation, Gradient, LossAndGradient, Peer, RepeatedGradient
from decentral.interface.resets import ResetPhase
from decentral.runtime.averaged_model import average_vectors, to_summation_dtype
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.merge import merge_models
from decentral.runtime.method_state import get_own_fields, list_tensors, observe_state
from decentral.runtime.multirank.share import NormOverParts
from decentral.runtime.node import Node
from decentral.runtime.node_building import build_node
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.replica.model_share import ModelShare
from decentral.runtime.replica.rounded_messages import RoundedMessages
from decentral.runtime.replica.user_optimizer import Closure, GivenGradient, UserOptimizer
from decentral.runtime.shards import count_parts
from decentral.runtime.statistics import measure_distances
from decentral.runtime.token_recovery import complete_state


def _forward(name: str) -> Any:
    """Return a property that reads and writes the attribute `name` of `self.node`."""
    return property(attrgetter(f"node.{name}"), lambda self, value: setattr(self.node, name, value))


class Replica:
    """Trains one model on this rank with a decentralized method. All ranks of a node make the same calls.

    Args:
        algorithm: the method, bound to its graph, with `local` as its local optimizer.
        local: the model's torch optimizer, and the model as a flat vector.
        peer: the method's view of the graph.
        driver: is connected to the node's neighbors.

    Attributes:
        state: the method's `State`.
        round: number of rounds completed.
        origin: the round in which the method last started anew; it counts its rounds from there.
        request: what the round under way awaits, such as a `Gradient`; None between two rounds.
        step_count: number of calls of `step` in this process, or of `begin` if `works_on_request`. A load keeps it.
        is_suspended: True within `suspend`.
        waited_s: seconds spent in communication so far, as far as computation did not hide it.
        merged_s: seconds spent in `average`, if the method ends with a merge.
        merged_bytes: what this rank has sent in those calls.
        shared: by name, the objects whose states a node takes from a neighbor together with the model.
        ranks: the processes of this node.
        is_asynchronous: whether each node steps at its own pace.
        works_on_request: whether a node computes only when a token or a job reaches it.
    """

    state: State = _forward("state")
    round: int = _forward("round")
    origin: int = _forward("origin")
    request: Computation[Any] | None = _forward("request")
    waited_s: float = _forward("waited_s")
    is_plain = False  # whether the optimizer steps as in an ordinary loop, with DDP or without messages
    has_one_model = False  # whether all nodes have the same model after each round
    accumulates = False  # whether a step may only add up gradients for a later one

    def __init__(self, algorithm: Algorithm, local: UserOptimizer, peer: Peer, driver: RankDriver) -> None:
        self.algorithm = algorithm
        self.local = local
        self.model: FlatModel = local.model
        self.driver = driver
        self.node = self._build_node(peer)
        self.shared = self.node.shared
        self.ranks = self.node.ranks
        self.is_asynchronous = algorithm.is_asynchronous
        self.works_on_request = algorithm.works_on_request
        self.step_count = 0
        self.is_suspended = False
        self.merged_s = 0.0
        self.merged_bytes = 0
        self._is_committed = False
        self._end_reason: str | None = None
        self._reads_gradient = algorithm.reads_gradient
        self._gradients: list[Tensor] = []  # a reused buffer for each gradient of a round
        self._gradient_count = 0  # in the round under way
        self._clipped: ScaledGradient | None = None
        self._state_at_begin: list[object] = []  # what `observe_state` returned when the round began
        # Whether a rank of the node has changed or sent anything before this round's gradient. It stays None unless the
        # method is asynchronous and the node has several ranks, because only then can the ranks differ in this.
        self._has_any_rank_acted: bool | None = None

    def _build_node(self, peer: Peer) -> Node:
        model = self.model
        driver = self.driver
        ranks = driver.ranks
        is_share = isinstance(model, ModelShare)
        if isinstance(model, ModelShare):
            peer.written = model.share.written
        if ranks.size > 1:
            copies = [1 if is_share else ranks.size // count_parts(parameter) for parameter in model.parameters]
            peer.compute_norm = NormOverParts(model.layout, copies, ranks, model.x.device)
        peer.pop_scaled_gradient = self._pop_clipped
        number = peer.node  # since the peer refers to this object, which refers to the function
        self.local.gather = lambda numbers: driver.gather({number: numbers})
        node = build_node(self.algorithm, model.x, peer, driver)
        if model.dtype != model.x.dtype and not self.algorithm.stepping_method.amplifies_rounding:
            node.register_effect_hook(RoundedMessages(model.x, model.dtype).answer)
        measure_distances(node)
        return node

    @property
    def is_running(self) -> bool:
        """True from the beginning of a round to its end."""
        return self.node.is_running

    @property
    def has_own_pace(self) -> bool:
        """True if nodes compute different numbers of gradients."""
        return self.is_asynchronous or self.works_on_request

    @property
    def has_memory(self) -> bool:
        """True if the method carries more than the model from round to round."""
        return bool(get_own_fields(self.state)) and self.algorithm.has_memory

    @property
    def needs_equal_models(self) -> bool:
        """True if the method fails when one node's model is replaced without the others'."""
        return self.algorithm.needs_equal_models

    @property
    def needs_one_start(self) -> bool:
        """True if all nodes must start from the same model."""
        return self.algorithm.needs_common_init or self.needs_equal_models

    @property
    def transports(self) -> frozenset[str]:
        """The names of the transports that carry the node's messages."""
        return self.driver.transports

    # A step

    def prepare(self) -> bool:
        """Get ready for a round, which `begin` would do too; return whether the node has taken a neighbor's state."""
        with self._guard_model():
            has_taken_state = self.node.prepare()
        if has_taken_state:
            self.model.point_together_at(self.model.x)
        return has_taken_state

    def begin(self) -> bool:
        """Begin a round, and run it up to its first request; return False if it has ended without one.

        The parameters then hold the weights at which the method wants the gradient.

        Raises:
            LostNeighborError: a neighbor failed or timed out.
        """
        self._state_at_begin = observe_state(self.state)
        self._gradient_count = 0
        if self.works_on_request:  # such a round counts as a step even if it requests no gradient
            self.step_count += 1
        with self._guard_model():
            request = self.node.begin()
            self._point_parameters(request)
        if self.is_asynchronous and self.ranks.size > 1:  # what a rank does first may depend on what has reached it
            self._has_any_rank_acted = self.ranks.any("a step", not self._is_untouched)
        return self.is_running

    def mark_clipped(self, clipped: ScaledGradient | None) -> None:
        """Say by what the loop has divided the gradients of the next `step`; None if it has not clipped them."""
        self._clipped = clipped

    def step(self, loss: Tensor | None = None, closure: Closure | None = None, *, skip: bool = False) -> None:
        """Give the round the parameters' `grad`, and run it to its end or to its next request.

        Args:
            loss: `()`, the loss of the minibatch.
            closure: evaluates the loss again, for an optimizer such as LBFGS.
            skip: communicate, but leave this node's gradient out. If one rank of the node skips it, all do.

        Raises:
            LostNeighborError: a neighbor failed or timed out.
        """
        skip = self.ranks.any("a step", skip)
        if not self.works_on_request:
            self.step_count += 1
        gradient = self._take_gradient_buffer()  # only a stand-in if the method, like `dsgd`, does not read it
        if self._reads_gradient and skip:
            gradient.zero_()
        elif self._reads_gradient:
            self.model.write_gradient(gradient)
        loss = torch.zeros((), dtype=gradient.dtype, device="cpu") if loss is None else loss.detach()
        # The `UserOptimizer` keeps the tensor and its version, to see later whether the method has changed it.
        self.local.begin_gradient(GivenGradient(gradient, gradient._version, skip, loss, closure))
        self.answer(LossAndGradient(loss, gradient))

    def answer(self, result: object) -> None:
        """Give the round the result of its request, and run it to its end or its next request.

        For the request `Gradient`, call `step`, which builds the result and passes it to this method.
        """
        with self._guard_model():
            request = self.node.answer(result)  # the method runs here, to its next request or the end of its round
            self._point_parameters(request)

    def _point_parameters(self, request: Computation[Any] | None) -> None:
        """Let the parameters hold the weights of a requested gradient, or else `x`, which mixing may have moved."""
        if request is None:
            self.local.given = None
        weights = request.at if isinstance(request, Gradient | RepeatedGradient) else self.model.x
        self.model.point_together_at(weights)
        if not isinstance(request, RepeatedGradient):
            self.local.end_gradient()

    @contextmanager
    def _guard_model(self) -> Iterator[None]:
        """Turn autograd off within the context, and let the parameters hold the node's model if it fails."""
        try:
            with torch.no_grad():
                yield
        except BaseException:
            self.local.given = None
            self.model.point_at(self.model.x)  # x may be newer than the parameters, which would be read into it
            raise

    def _take_gradient_buffer(self) -> Tensor:
        """Return the buffer `(d,)` for the round's next gradient, and count the gradient as given."""
        if self._gradient_count == len(self._gradients):
            x = self.model.x
            # If the method never reads the gradient, a stand-in without memory represents the parameters' `grad`.
            self._gradients.append(torch.empty_like(x) if self._reads_gradient else x.new_zeros(()).expand_as(x))
        self._gradient_count += 1
        return self._gradients[self._gradient_count - 1]

    def _pop_clipped(self) -> ScaledGradient | None:
        clipped = self._clipped
        self._clipped = None
        return clipped

    @property
    def can_withdraw(self) -> bool:
        """True if the round under way has neither changed nor sent anything, so that `withdraw` can undo it."""
        if self._has_any_rank_acted is not None:
            return self.is_running and not (self._has_any_rank_acted or self._gradient_count)
        return self._is_untouched

    @property
    def _is_untouched(self) -> bool:
        has_moved = self.request is None or self.request.at is not self.model.x
        has_acted = has_moved or self.node.effect_count or self._gradient_count
        return not has_acted and observe_state(self.state) == self._state_at_begin

    def withdraw(self) -> bool:
        """Undo the beginning of the round under way, if any; return False if the round has changed or sent anything."""
        if self.is_running and not self.can_withdraw:
            return False
        self.node.withdraw()
        return True

    def start_segment(self) -> None:
        """Start a segment if the method is asynchronous and no segment is under way; `begin` would do that too."""
        if self.is_asynchronous and not self.node.is_in_segment:
            self.node.start_segment()

    def drain(self) -> None:
        """End the segment under way, if any: answer the neighbors until all nodes have called this between rounds."""
        if self.node.is_in_segment:
            with self._guard_model():
                self.node.drain()
            self.model.point_together_at(self.model.x)

    # Weights that were written

    def read_weights(self) -> None:
        """Say that the loop may have written to the parameters. The method takes the change for a part of its step."""
        self.model.read_parameters()

    def expect_resets(self) -> None:
        """Say that nodes may call `mark_reset`, and not all alike. Call this before the first round."""
        self.node.peer.resets.may_differ = True

    def mark_reset(self, is_reset: Tensor) -> None:
        """Say which of the p parameters were just initialized anew, by flags `(p,)`, so that this counts as no step."""
        phase = ResetPhase.BEFORE_STEP if self.is_running else ResetPhase.BEFORE_ROUND
        self.node.peer.resets.record(is_reset, phase.of(self.round - self.origin))

    def read_statistics(self) -> dict[str, int | float]:
        """Return what a plain replica's communication adds to `decentral.stats`."""
        return {}

    @torch.no_grad()
    def restart(self, keep: Collection[str] | None = None) -> None:
        """Initialize the method's state anew from the present model, except for the fields named in `keep`."""
        self.node.restart(None if keep is None else {name: getattr(self.state, name) for name in keep})

    @torch.no_grad()
    def follow_weights(self, copies: Mapping[str, Tensor]) -> None:
        """Say that this node alone has other weights now; the method keeps the rest of its state.

        Args:
            copies: by name, the new values of those tensors of the state that derive from the weights.
        """
        self.driver.finish_exchanges()
        for name, tensor in list_tensors(self.state).items():
            if name in copies:
                tensor.copy_(copies[name])
        self.node.renewals += 1
        self.algorithm.follow_jump(self.state)

    # The average of all nodes

    def weigh_model(self) -> tuple[Tensor, float | None]:
        """Return this node's summand `(d,)` of the averaged model, and its weight, or None for equal weights."""
        return self.algorithm.weighted_model(complete_state(self.node), self.node.peer) or (self.model.x, None)

    def average(self, weighted: tuple[Tensor, float | None] | None = None) -> Tensor:
        """Return the average `(d,)` of all nodes' models. All ranks call this together, with no segment under way.

        Args:
            weighted: stands for the result of `weigh_model`.
        """
        summand, weight = weighted or self.weigh_model()
        model = self.model
        dtype = model.x.dtype if model.is_sharded else model.dtype  # as `FlatModel.use_vector` holds them
        if not self.algorithm.ends_with_merge:
            return self.compute_mean(summand, weight).to(dtype)
        merged, seconds, nbytes = merge_models(self.driver, *self._list_by_node(summand, weight), model.layout, dtype)
        self.merged_s += seconds
        self.merged_bytes += nbytes
        return merged

    def compute_mean(self, x: Tensor, weight: float | None = None) -> Tensor:
        """Return the mean of `x` over all nodes, summed in float32 at least. All ranks call this together.

        With a `weight`, `x` must be multiplied by it already: the result is the sum of all `x` over the sum of all
        weights.
        """
        return average_vectors(self.driver, *self._list_by_node(x, weight)).to(x.dtype)

    def _list_by_node(self, x: Tensor, weight: float | None) -> tuple[dict[int, Tensor], dict[int, float] | None]:
        """Return this node's summand, in float32 at least, and its weight, as an average takes them."""
        node = self.node.peer.node
        weights = None if weight is None else {node: weight}
        return {node: to_summation_dtype(x).contiguous()}, weights

    # Saving and loading

    def state_dict(self, is_reset: Tensor | None = None) -> dict[str, Any]:
        """Return a copy of the round and the method's state. Module and optimizer have state dicts of their own.

        Args:
            is_reset: flags `(p,)` that count in the copy as if they had been given to `mark_reset`.
        """
        unrounded = {"unrounded": self.model.x.to("cpu", copy=True)} if self.model.is_rounded else {}
        return self.node.state_dict(is_reset) | unrounded

    def load_state_dict(self, saved: Mapping[str, Any]) -> set[str]:
        """Load what `state_dict` has returned; return the names of the state's fields that it has.

        Raises:
            ConfigError: the saved state has fields that the method's state lacks.
        """
        names = self.node.load_state_dict(saved)
        self.model.load_unrounded(saved.get("unrounded"))
        return names

    # What other ranks and later calls need to know

    @property
    def committed(self) -> int:
        """Number of rounds that the neighbors must take part in; ranks that have run out of data read it to keep up.

        These are the completed rounds, and the round under way once it has communicated or within `commit`.
        """
        completed = self.node.round
        involves_others = self.is_running and (self.node.effect_count > 0 or self._is_committed)
        return completed + 1 if involves_others else completed

    @contextmanager
    def commit(self) -> Iterator[None]:
        """Count the round under way as `committed` within the context."""
        self._is_committed = True
        try:
            yield
        finally:
            self._is_committed = False

    @contextmanager
    def report_wait(self) -> Iterator[None]:
        """Mark this node as waiting for others within the context, so that a long wait is reported."""
        self.node.waits_since = monotonic()
        try:
            yield
        finally:
            self.node.waits_since = None

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """Let `check_can_begin` fail within the context, in which the parameters hold the average of all nodes."""
        self.is_suspended = True
        try:
            yield
        finally:
            self.is_suspended = False

    def end(self, why: str) -> None:
        """Give up the round under way, and let `check_can_begin` fail from now on with the reason `why`."""
        self.model.read_parameters()
        self.node.withdraw()
        self.model.point_at(self.model.x)
        self._end_reason = self._end_reason or why

    def release(self) -> None:
        """Free the method's state and all buffers, after `end`."""
        self.node.release()
        self.local.release()
        self._gradients.clear()
        self._state_at_begin.clear()
        x = self.model.x
        if not x._is_view() and not x.untyped_storage().resizable():  # mixing may have left it in shared memory
            x.set_(x.clone())  # type: ignore[call-overload]
            self.model.point_at(x.detach())  # another tensor, so that the views of its earlier places are dropped

    @property
    def has_ended(self) -> bool:
        """True after `end`."""
        return self._end_reason is not None

    def check_can_begin(self) -> None:
        """Raise ConfigError if no round may begin now."""
        if self.is_suspended:
            raise ConfigError(
                "found a training step within decentral.evaluate_averaged, which restores the node's own model on "
                "exit; train after the with block"
            )
        if self._end_reason is not None:
            raise ConfigError(f"no further step can be taken: {self._end_reason}")
