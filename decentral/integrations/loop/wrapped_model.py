"""`WrappedModel`: what the public functions do with a model that `decentral.wrap` has returned, on this rank.

It joins the model's `Replica`, the `Watcher` and its hooks, and the loop of `optimizer.steps`, for the calls that
concern all of them: saving, loading, averaging and closing. It runs in the script's own thread.
"""

import logging
import sys
import warnings
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from decentral.errors import ConfigError, ExcludedNodeError, LostNeighborError, find_stack_level
from decentral.integrations.loop.arguments.plans import Plan
from decentral.integrations.loop.model.model_average import Buffers, ModelAverage
from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.optimizers.inner_optimizers import find_base_optimizer
from decentral.integrations.loop.optimizers.plateau import CommonMetric
from decentral.integrations.loop.state.distributed_checkpoint import CheckpointHooks
from decentral.integrations.loop.state.saved_state import StateSaver
from decentral.integrations.loop.state.votes import Votes
from decentral.integrations.loop.watch.lone_parameters import LoneParameters
from decentral.integrations.loop.watch.script_hooks import ScriptHooks
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.interface.optimizer_state import iterate_state_entries
from decentral.runtime.coordination.reports import Activity
from decentral.runtime.events import log_event
from decentral.runtime.launch.world import World
from decentral.runtime.shards import get_shard
from decentral.runtime.statistics import Statistics, build_statistics, read_statistics

if TYPE_CHECKING:
    from decentral.nn.weight_matching import WeightMatching


@dataclass(eq=False)
class WrappedModel:
    """A model, its optimizer and the algorithm that connects them.

    Args:
        plan: the algorithm and its topology.
        buffers: the argument of `wrap`.
        run_number: number of this model among those that the job has wrapped.
        lone: warns of the module's parameters that nodes do not exchange.
    """

    world: World
    watcher: Watcher
    optimizer: GossipOptimizer
    plan: Plan
    buffers: Buffers
    run_number: int
    lone: LoneParameters
    matching: "WeightMatching | None" = None  # as given to `wrap`
    loan: object = None  # see `Session._collect_dropped`
    join_count: int = 0  # number of calls of `decentral.finish_steps`
    has_left: bool = False  # whether the node ends before the job
    at_close: list[Callable[[], None]] = field(default_factory=list)  # each undoes a change to the model
    _has_saved_alone: bool = False  # whether the last `state_dict` saved without the other ranks
    _has_told_of_lone_save: bool = False

    def __post_init__(self) -> None:
        self.replica = self.watcher.replica
        self.driver = self.replica.driver
        self.model = self.replica.model
        if self.replica.works_on_request and self.buffers == "local":  # the trained model is not the node's own
            self.buffers = "auto"
        elif self.replica.has_one_model and self.buffers == "auto":  # torch's DDP takes care of them
            self.buffers = "local"
        self.average = ModelAverage(self.world, self.watcher, self.optimizer, self.buffers, self.matching)
        self.saver = StateSaver(self.world, self.watcher, self.plan)
        self._votes = Votes(self.world, self.replica)
        self.hooks = ScriptHooks(
            self.watcher, self.optimizer, self.plan.description, self.lone, self._keep_held_average
        )
        self._checkpoint_hooks = CheckpointHooks(self, find_base_optimizer(self.optimizer.inner))
        self._metric = CommonMetric(self.world, self.watcher, self.optimizer, lambda: self.average.position)
        if self.buffers == "auto" and self.world.size > 1 and not self.replica.is_plain:
            self.watcher.keep_buffers_together()

    def use_average(
        self, patience_s: float, matching: "WeightMatching | None" = None
    ) -> AbstractContextManager[nn.Module]:
        """See `decentral.evaluate_averaged`."""
        return self.average.use(patience_s, matching)

    def _keep_held_average(self) -> None:
        if self.average.is_held:
            self.keep_average()

    def keep_average(self) -> None:
        """Make the average the node's own model, as if loaded; all ranks call it together, unless it is held."""
        self.average.hold()
        if not self.average.is_held:
            raise ConfigError("a model cannot be unwrapped within decentral.evaluate_averaged; do so after the block")
        self.watcher.loads.detector.see_load(None)
        self.average.keep()

    @torch.no_grad()
    def copy_from(self, source: int) -> None:
        """Copy the model and the optimizer's state from a node, except local tensors; all ranks call it together."""
        local_parameters = set(self.model.local_tensors.parameters)
        entries = iterate_state_entries(self.optimizer.inner)
        optimizer_state = [tensor for parameter, _, tensor in entries if parameter not in local_parameters]
        tensors = [self.model.x, *self.model.name_shared_buffers().values(), *optimizer_state]
        is_source = self.world.rank == source
        self.model.read_parameters()
        for tensor in tensors:
            if isinstance(tensor, Tensor) and tensor.is_floating_point():
                own = get_shard(tensor)
                values = own.reshape(-1)
                mean = self.replica.compute_mean(values if is_source else torch.zeros_like(values), float(is_source))
                own.copy_(mean.view(own.shape))
        self.model.point_at(self.model.x)

    def read_statistics(self) -> Statistics:
        """See `decentral.stats`."""
        replica = self.replica
        graph = self.plan.node_plan.topology
        rank = self.world.rank
        of_average = {"averaged_nodes": self.average.node_count}
        if not replica.is_plain:
            of_steps = read_statistics(replica.node, () if graph is None else graph.neighbors(rank))
            of_steps["bytes_sent"] += self.average.merged_bytes
            of_steps["waited_s"] += replica.merged_s
            return of_steps | of_average
        neighbors = self.world.size - 1 if replica.has_one_model else 0
        of_steps = build_statistics(replica.round, self.driver.bytes_sent[rank], replica.waited_s, neighbors)
        return of_steps | of_average | replica.read_statistics()

    def state_dict(self) -> dict[str, Any]:
        """See `decentral.state_dict`."""
        self.optimizer.loop.check_outside("decentral.state_dict")
        if self._saves_alone():
            self.watcher.pause()
        else:
            self._drain("decentral.state_dict")
            self.optimizer.loop.finish_left_loop()
        job_step = {"job_step": self.optimizer.loop.job_step} if self.replica.is_asynchronous else {}
        position = self.optimizer.epochs.feed.state_dict()
        data = {} if position is None else {"data": position}
        return self.saver.save() | job_step | data | self.optimizer.loop.describe_place()

    def _saves_alone(self) -> bool:
        """Return whether to save while an asynchronous run goes on, since the other ranks do not join in this save."""
        node = self.replica.node
        if not (node.is_in_segment and node.algorithm.never_waits and node.algorithm.survives):
            return False
        step = None if self._has_saved_alone else self.replica.step_count
        self._has_saved_alone = self._votes.count_between_steps("decentral.state_dict", step) is None
        return self._has_saved_alone

    def is_called_by_all(self, call: str) -> bool:
        """Return whether all living ranks make a call that saves; if not, tell the user once."""
        if self.watcher.is_in_loop and self.replica.has_own_pace:
            is_by_all = False
        elif self.optimizer.loop.is_behind:
            return True  # the average will tell that this node is alone
        else:
            is_by_all = self._votes.do_all_come(call, self.average.position)
        if not is_by_all and not self._has_told_of_lone_save:
            self._has_told_of_lone_save = True
            line = f"node {self.world.rank} calls {call} without the others, so it saves its own model and optimizer; "
            line += "call it on all ranks to save the averaged model, and to resume exactly"
            log_event(logging.WARNING, "saved_alone", line, node=self.world.rank)
        return is_by_all

    def _drain(self, action: str) -> None:
        """Finish the communication that is under way, within the script's call `action`."""
        self.optimizer.loop.check_outside(action)
        with (
            suppress(ExcludedNodeError),  # the node rejoins before its next step
            self.driver.report_activity(Activity.WAITING, f"{action}, which all ranks must call together here"),
        ):
            self.watcher.drain()

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """See `decentral.load_state_dict`."""
        self._drain("decentral.load_state_dict")
        self.optimizer.loop.finish_left_loop(moves_schedulers=False)  # the script loads their states too
        self.saver.load(saved)
        self.optimizer.loop.see_load(saved)
        self.optimizer.epochs.load_position(saved.get("data"))
        self.hooks.see_state_loaded()

    def close(self, why: str, on_finish: Callable[[], None] = lambda: None) -> None:
        """Remove the hooks from the model, which keeps its parameters, and close the links.

        Args:
            why: says why no further step can be taken.
            on_finish: called while the links are still open, if the training has ended normally.
        """
        if self.average.is_held:
            self.average.keep()
        has_crashed = self.has_left or getattr(sys, "last_value", None) is not None
        is_graceful = not self.has_left and find_ending_error() is None
        if is_graceful:
            try:
                self.watcher.drain()
            except LostNeighborError as error:
                log_event(logging.WARNING, "messages_lost", f"messages that were in flight are lost: {error}")
        if is_graceful and not self.replica.has_ended:
            on_finish()
        if not self.replica.has_ended and not has_crashed:
            self._warn_if_alone()
            self.watcher.common.compare_at_end()
            self.driver.coordination.report_finished(self.replica.round)
        self.hooks.remove()
        self._checkpoint_hooks.remove()
        self._metric.remove()
        for undo in self.at_close:
            undo()
        self.watcher.end(why)
        self.driver.close(graceful=is_graceful)

    def release(self) -> None:
        """Free the memory that `wrap` took, after `close`, although the script may still hold the wrapped optimizer."""
        self.watcher.release()
        del self.hooks, self._checkpoint_hooks, self._metric  # they refer to this object

    def _warn_if_alone(self) -> None:
        """Warn if nodes trained without ever exchanging anything, judging by node 0."""
        replica = self.replica
        node = self.world.rank
        if not self.world.speaks_for_job or self.world.size == 1 or replica.is_plain or self.world.returns:
            return
        if replica.round and not self.driver.bytes_sent[node]:
            warnings.warn(
                f"nodes exchanged nothing in {replica.round} steps of {self.plan.description}",
                stacklevel=find_stack_level(),
            )
        elif self.hooks.has_seen_backward and not self.watcher.optimizer_steps:
            warnings.warn(
                "the model was run in training, but step() of the optimizer that decentral.wrap returned was never "
                "called, so nodes exchanged nothing",
                stacklevel=find_stack_level(),
            )


def find_ending_error() -> BaseException | None:
    """Return the error of the script that has led to the present call, at its exit or in a handler; or None."""
    handled = sys.exception()
    return getattr(sys, "last_value", None) or (handled if isinstance(handled, Exception | KeyboardInterrupt) else None)
