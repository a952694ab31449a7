"""The average of all nodes' models, which a wrapped module holds for an evaluation, or once training has ended.

`decentral.evaluate_averaged` and `decentral.unwrap` come here through `WrappedModel`, in the script's thread. While the
module holds the average, the rounds are suspended and the node's own model waits in the flat vector. Under `survive`, a
node that cannot average with the others uses its own model in place of the average.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from time import monotonic
from typing import TYPE_CHECKING, Literal, NamedTuple

import torch
from torch import Tensor, nn

from decentral.errors import ExcludedNodeError, LostBarrierError
from decentral.integrations.loop.model.weight_matching import check_same_matching, fit_matching, match_summand
from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.runtime.common_buffers import list_copied, list_statistics, merge_buffers, read_buffers
from decentral.runtime.coordination.barrier import Place
from decentral.runtime.coordination.reports import Activity, Position
from decentral.runtime.events import NodeEvent, log_event
from decentral.runtime.launch.world import World
from decentral.runtime.merge.slow_lines import spare_slow_lines

if TYPE_CHECKING:
    from decentral.nn.weight_matching import WeightMatching

Buffers = Literal["auto", "local", "average"]
"""Whether buffers follow `common_buffers.py`, stay each node's own, or are averaged if they are floating-point."""
_PLACE = "decentral.evaluate_averaged"


class LastAverage(NamedTuple):
    """The latest average whose evaluation all living nodes have finished."""

    vector: Tensor | None  # (d,) in CPU memory; kept only by the first living node, and only if that is not node 0
    step_count: int  # this node's steps at the time of the average


class _Average(NamedTuple):
    """The values that the module holds in place of the node's own."""

    vector: Tensor  # (d,) the parameters
    buffers: list[Tensor]  # the module's buffers that get other values
    buffer_values: list[Tensor]  # the value for each of these buffers


@dataclass(eq=False)
class ModelAverage:
    """Puts the average of all nodes' models into one wrapped module; see `WrappedModel` for the arguments.

    Attributes:
        merged_bytes: what all ranks of the node have sent in averages, if the method ends with a merge.
        is_held: whether the module holds the average after `hold`, outside of a `use` context.
        node_count: how many nodes the latest average covers; 0 before the first.
    """

    world: World
    watcher: Watcher
    optimizer: GossipOptimizer
    buffers: Buffers
    matching: "WeightMatching | None"  # the argument `weight_matching` of `wrap`
    merged_bytes: int = 0
    is_held: bool = False
    node_count: int = 0
    _average_count: int = 0
    _position: Position = field(default_factory=Position)  # at the latest entry into an average, or exit from it
    _was_alone: bool = False  # at the last average; so a script that rejoins warns once, not at each average
    _has_told_of_line: bool = False
    _last: LastAverage | None = None
    _merged_at: float = field(default_factory=monotonic)
    _listeners: list[int] = field(default_factory=list)  # whose models the last merge has left out
    _exit: ExitStack = field(default_factory=ExitStack)
    # By id, each buffer that holds an averaged value, and a copy of the node's own value.
    _own_buffers: dict[int, tuple[Tensor, Tensor]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.replica = self.watcher.replica
        self.driver = self.replica.driver
        self.model = self.replica.model
        # All ranks have these. Later, one may register a buffer that another lacks.
        self._copied_names = list_copied(self.model.module, self.model.local_tensors.names)

    @contextmanager
    def use(self, patience_s: float, matching: "WeightMatching | None" = None) -> Iterator[nn.Module]:
        """Make the module hold the average within the context. All ranks enter and exit the context together.

        If the module holds the average already, the context changes nothing, unless `matching` asks for a new average
        after `hold`.

        Args:
            patience_s: extra time to wait at the exit for ranks that evaluate longer.
            matching: replaces the weight matching that `wrap` was given.

        Raises:
            LostNeighborError: a rank failed or did not enter in time.
        """
        if self.is_held and matching is not None:
            self._leave()
        if self.replica.is_suspended:
            yield self.model.module
            return
        is_alone = self._enter(matching)
        average = self.model.held_vector
        try:
            yield self.model.module
        finally:
            self._leave()
        self._advance_position()
        if not is_alone:
            with (
                suppress(ExcludedNodeError, LostBarrierError),  # the node trains on, or rejoins
                self.driver.report_activity(Activity.WAITING, f"{_PLACE}, at its end"),
            ):
                self.watcher.common.compare_at_barrier(patience_s, follows_job_step=self.optimizer.loop.calls > 0)
                rank = self.world.rank
                replaces_node_0 = self.world.transport.survive and rank > 0 and self.driver.living_nodes[0] == rank
                self._last = LastAverage(average.cpu() if replaces_node_0 else None, self.replica.step_count)

    @property
    def position(self) -> Position:
        """How far the script is. The entry into an average and the exit from it count as one average each."""
        position = Position(self.optimizer.loop.calls, 0 if self.replica.is_asynchronous else self.replica.round)
        return self._position if self._position[:2] == position[:2] else position

    def _advance_position(self) -> None:
        position = self.position
        self._position = position._replace(averages=position.averages + 1)

    @property
    def last(self) -> LastAverage | None:
        """The average of the latest `use`; None unless all living nodes met at its exit and no step has followed."""
        return self._last if self._last is not None and self._last.step_count == self.replica.step_count else None

    def hold(self) -> None:
        """Make the module hold the average until `keep` is called. The node's own model can still be saved."""
        if not self.replica.is_suspended:
            self._enter(None)
            self.is_held = True

    @torch.no_grad()
    def keep(self) -> None:
        """Replace the node's own model by what the module holds now: the held average, or weights loaded since."""
        self.driver.finish_exchanges()  # of a round that has begun, and may be sending the node's own model
        self.model.take_parameters()
        self._own_buffers.clear()
        self.replica.node.guard.forget()
        self._leave()

    def read_own_buffers(self) -> dict[str, Tensor]:
        """Return the node's own buffers by name, also while the module has the average."""
        named = self.model.module.named_buffers()
        own_values = {key: value for key, (_, value) in self._own_buffers.items()}
        return {name: own_values.get(id(buffer), buffer) for name, buffer in named}

    def _enter(self, matching: "WeightMatching | None") -> bool:
        """Compute the average, put it into the module, and suspend the rounds until `_leave`.

        Returns:
            Whether this node could not average with the others, and so uses its own model.
        """
        matching = fit_matching(matching, self.model) or self.matching
        self.optimizer.loop.check_outside(_PLACE)
        self.world.ranks.agree(_PLACE)
        self._advance_position()
        self._last = None
        nodes: tuple[int, ...] | None = ()  # that the average covers: empty if this node is alone, None if no nodes met
        try:
            self.optimizer.loop.finish_left_loop()
            self.watcher.drain()
            if self.world.transport.survive:
                self.model.read_parameters()
                self.replica.node.guard.check()
            is_alone = self.optimizer.loop.is_behind
            with (
                self.driver.report_activity(Activity.WAITING, _PLACE),
                self.world.ranks.fail_together(_PLACE, ExcludedNodeError, LostBarrierError),
            ):
                average = self._read_own_model() if is_alone else self._compute_average(matching)
            nodes = () if is_alone else self.driver.living_nodes
        except (ExcludedNodeError, LostBarrierError) as error:
            is_alone = True
            average = self._read_own_model()
            nodes = None if isinstance(error, LostBarrierError) else ()
        self.node_count = len({*nodes}.difference(self._listeners)) if nodes else 1
        self._tell_listeners()
        self._was_alone = is_alone
        if self.driver.health is not None and nodes is not None:
            self.driver.health.see_average(nodes)
        self._count_merge()
        self._exit.enter_context(self.driver.report_activity(Activity.EVALUATING))
        self._exit.enter_context(self.model.use_vector(average.vector))
        self._exit.enter_context(self.replica.suspend())
        with torch.no_grad():
            self._own_buffers = {id(buffer): (buffer, buffer.clone()) for buffer in average.buffers}
            for buffer, value in zip(average.buffers, average.buffer_values, strict=True):
                buffer.copy_(value)
        torch.clear_autocast_cache()  # it holds casts of the node's own parameters
        return is_alone

    @torch.no_grad()
    def _leave(self) -> None:
        """Give the module the node's own parameters and buffers back, and let the rounds go on."""
        for buffer, own_value in self._own_buffers.values():
            buffer.copy_(own_value)
        self._own_buffers = {}
        self.is_held = False
        self._exit.close()
        torch.clear_autocast_cache()

    def _tell_listeners(self) -> None:
        """Say once on a host with a slow line that an average has left its model out."""
        if self.world.rank in self._listeners and self.world.ranks.is_first and not self._has_told_of_line:
            self._has_told_of_line = True
            line = (
                f"node {self.world.rank} gets the other nodes' average without contributing its model, since its link "
                "is slow"
            )
            self.world.notify(NodeEvent(line))

    def _read_own_model(self) -> _Average:
        """Return a copy of the node's own model in place of the average, and warn the user of that."""
        line = f"node {self.world.rank} cannot average with the others here, so it evaluates its own model"
        if self.world.ranks.is_first and not (self._was_alone or self.optimizer.loop.is_over):
            log_event(logging.WARNING, "not_averaged", line, node=self.world.rank)
        self.model.read_parameters()
        with torch.inference_mode(False):
            return _Average(self.model.x.clone(), [], [])

    def _compute_average(self, matching: "WeightMatching | None") -> _Average:
        """Compute the mean of the living nodes' models. All ranks call this method together."""
        if not self.world.transport.survive:  # under `survive`, the collectives themselves wait for the living nodes
            self._wait_for_all()
        check_same_matching(matching, self.driver)
        self.model.check_unchanged()
        self.model.read_parameters()
        with torch.inference_mode(False), torch.no_grad():
            summand, weight = self.replica.weigh_model()
            if weight is not None and self.watcher.loads.has_loaded_weights():
                summand = self.model.x * weight  # the method's own models, such as tokens, lack these weights so far
            buffers = self.model.name_shared_buffers()
            values = buffers
            if matching is not None:
                summand, values = match_summand(matching, self.model, self.driver, summand, weight)
            average = self._merge(summand, weight)
            values = {**values, **self._merge_buffers(values)}
            changed = [name for name in values if values[name] is not buffers[name]]
            return _Average(average, [buffers[name] for name in changed], [values[name] for name in changed])

    def _merge(self, summand: Tensor, weight: float | None) -> Tensor:
        """Return the averaged parameters `(d,)`. A merge leaves out the models of nodes whose links are too slow."""
        if not self.replica.algorithm.ends_with_merge:
            return self.replica.average((summand, weight))
        with self._spare_slow_lines(summand.numel()) as self._listeners:  # a merge sends about a byte for each number
            model = self.replica.average((summand, weight))
        self._merged_at = monotonic()
        return model

    def _spare_slow_lines(self, nbytes: int) -> AbstractContextManager[list[int]]:
        if not self.world.transport.survive:
            return nullcontext([])
        own_s = self.driver.estimate_sending_s(nbytes), monotonic() - self._merged_at
        sending_s, trained_s = map(max, self.world.ranks.agree(_PLACE, *own_s))
        return spare_slow_lines(self.driver, sending_s, trained_s)

    def _count_merge(self) -> None:
        """Count the bytes that all ranks of the node have sent in merges."""
        bytes_by_rank = self.world.ranks.agree(_PLACE, self.replica.merged_bytes)[0]
        self.merged_bytes = int(sum(bytes_by_rank))

    def _merge_buffers(self, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the averaged model's buffers, as far as they may differ from this node's `values`."""
        module = self.model.module
        ignored = self.model.local_tensors.names
        if self.buffers == "local":
            return {}
        averaged = list_statistics(module, ignored)
        copied = self._copied_names
        if self.buffers == "average":
            averaged = [name for name, value in values.items() if value.is_floating_point() and name not in ignored]
            copied = []
        node = self.world.rank
        # Weight each node by its number of gradients: a hub has seen no sample, and so has no statistics.
        weights = {node: max(self.watcher.optimizer_steps, 1e-6)} if self.replica.works_on_request else None
        return merge_buffers(self.driver, {node: {**read_buffers(module, copied), **values}}, averaged, copied, weights)

    def _wait_for_all(self) -> None:
        """Wait until all ranks call `use`: otherwise sums of training rounds could be added to the average."""
        self._average_count += 1
        timeout_s = self.world.transport.timeout_s
        place = Place(f"average/{self._average_count}", _PLACE, timeout_s, self.position, may_step_on=True)
        self.driver.coordination.require_all(place, self.driver.coordination.meet(place))
