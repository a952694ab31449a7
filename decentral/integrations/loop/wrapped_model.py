"""Connects a model that `decentral.wrap` has wrapped to its algorithm, on this node.

Hooks on the model begin a round at the first forward pass, and the optimizer's `step` ends the round. `WrappedModel`
also saves and loads the algorithm's state, and closes the links at the end. It runs in the script's own thread.
"""

import logging
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from decentral.errors import ConfigError, ExcludedNodeError, LostNeighborError, find_stack_level
from decentral.integrations.loop.arguments.data_parallel import check_not_private, check_not_within_ddp
from decentral.integrations.loop.arguments.plans import Plan
from decentral.integrations.loop.model.first_backward import FirstBackward
from decentral.integrations.loop.model.flat_model import FlatModel
from decentral.integrations.loop.model.model_average import Buffers, ModelAverage
from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.optimizers.inner_optimizers import find_base_optimizer
from decentral.integrations.loop.optimizers.lone_parameters import LoneParameters
from decentral.integrations.loop.optimizers.step_guard import StepGuard
from decentral.integrations.loop.state.checkpoint_planners import CHECKPOINTED, extend_planners
from decentral.integrations.loop.state.distributed_checkpoint import add_algorithm_state, load_algorithm_state
from decentral.integrations.loop.state.new_start import NewStart
from decentral.integrations.loop.state.saved_state import StateSaver
from decentral.integrations.loop.state.votes import SaveVotes, vote_between_steps
from decentral.integrations.loop.steps.batch_sizes import BatchSizeCheck
from decentral.integrations.loop.steps.round_progress import RoundProgress
from decentral.integrations.loop.steps.rounds import RoundRunner
from decentral.interface.optimizer_state import iterate_state_entries
from decentral.patches.backward_pass import is_in_backward, will_be_recomputed
from decentral.patches.checkpoint_callers import is_checkpoint_package_imported, is_creating_optimizer_state
from decentral.patches.module_hooks import ModuleHooks, NoSync, add_join_refusal
from decentral.runtime.coordination.reports import Activity
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_event
from decentral.runtime.launch.world import World
from decentral.runtime.shards import get_shard
from decentral.runtime.statistics import Statistics, build_statistics, read_statistics
from decentral.runtime.transport.gpu.devices import is_capturing_graph

if TYPE_CHECKING:
    from decentral.nn.weight_matching import WeightMatching


@dataclass(eq=False)
class WrappedModel:
    """A model, its optimizer and the algorithm that connects them.

    Args:
        plan: the algorithm and its topology.
        buffers: whether `use_average` averages floating-point buffers (running statistics) or keeps each node's own.
        run_number: number of this model among those that the job has wrapped.
        lone: warns of the module's parameters that nodes do not exchange.
    """

    world: World
    driver: RankDriver
    model: FlatModel
    rounds: RoundProgress
    optimizer: GossipOptimizer
    plan: Plan
    buffers: Buffers
    run_number: int
    lone: LoneParameters
    matching: "WeightMatching | None" = None  # as given to `wrap`
    _handles: list[BatchSizeCheck | ModuleHooks | FirstBackward | RemovableHandle] = field(default_factory=list)
    join_count: int = 0  # number of calls of `decentral.finish_steps`
    has_left: bool = False  # whether the node ends before the job
    _was_optimizer_read: bool = False
    _has_saved_alone: bool = False  # whether the last `state_dict` saved without the other ranks
    _has_told_of_lone_save: bool = False
    _loaded: set[str] = field(default_factory=set)  # "optimizer" and "algorithm", if loaded since the last round

    def __post_init__(self) -> None:
        rounds = self.rounds
        inner = find_base_optimizer(self.optimizer.inner)
        if rounds.works_on_request:  # the trained model is not the node's own
            self.buffers = "average"
        parts = self.world, self.driver, self.model, rounds, self.optimizer
        self.average = ModelAverage(*parts, self.buffers, self.matching)
        self._has_begun = False
        self._no_sync = NoSync.give_to(self.model.module)
        add_join_refusal(self.model.module)
        self._new_start = NewStart(self.world, self.model, rounds, self.driver.coordination, self.average.compute_mean)
        rounds.observer = self._new_start
        self.saver = StateSaver(self.world, self.model, rounds, self.plan, self._new_start)
        self._save_votes = SaveVotes(self.world, self.driver.coordination, rounds)
        self._first_backward = FirstBackward(self.model.parameters)
        self._handles = [
            self._first_backward,
            self.optimizer.register_step_pre_hook(self._on_step),
            *(ModuleHooks(owner, self._on_forward, self._on_save, self.see_load) for owner in self.model.owners),
            inner.register_state_dict_post_hook(partial(add_algorithm_state, self)),
            inner.register_state_dict_pre_hook(self._on_optimizer_read),
            inner.register_load_state_dict_pre_hook(partial(load_algorithm_state, self)),
            inner.register_load_state_dict_post_hook(self._on_optimizer_loaded),
        ]
        if self.world.size > 1 and not rounds.is_plain:
            self._handles.insert(0, BatchSizeCheck(self.model.module, rounds, self.driver.coordination))
        CHECKPOINTED.add(self)
        if is_checkpoint_package_imported():
            extend_planners()
        self._guard = StepGuard(self.model, self.optimizer, self.lone)
        self._warn_of_local_buffers()

    def _warn_of_local_buffers(self) -> None:
        name = None if self.rounds.is_plain else next(_name_running_statistics(self.model.module), None)
        if name is not None and self.buffers == "local" and self.world.size > 1 and self.world.speaks_for_job:
            warnings.warn(
                f"{name} and other buffers stay each node's own, while parameters are averaged; "
                'use GroupNorm, or buffers="average" to average them in decentral.evaluate_averaged',
                stacklevel=find_stack_level(),
            )

    def _on_forward(self) -> None:
        """Begin the next round at the first forward pass in training after the last round."""
        if self.average.is_held and self.model.module.training and torch.is_grad_enabled():
            self.keep_average()
        if not self.model.module.training or self.rounds.is_suspended or is_capturing_graph():
            return
        check_not_within_ddp(self.model)
        self.rounds.is_in_no_sync = self._no_sync.is_entered
        if self.rounds.is_running and torch.is_grad_enabled():
            self.rounds.see_forward()
        if not self.rounds.is_running and (torch.is_grad_enabled() or will_be_recomputed()):
            self._begin_round()
        if self.rounds.is_running and torch.is_grad_enabled():
            self.rounds.gradients.see_forward(may_be_last=not self._no_sync.is_entered)

    def _begin_round(self) -> None:
        self._check_script()
        if is_in_backward():
            self.rounds.begin_late("backward pass")
        else:
            self.rounds.begin()

    def _on_step(self, *_: Any) -> None:
        if not self.optimizer.state and is_creating_optimizer_state():  # which is no step of the training
            return
        if self.average.is_held:  # with a closure, the step comes before the forward pass
            self.keep_average()
        self._check_script()  # no forward pass begins the rounds of `optimizer.steps`, or those of compiled code
        self.lone.see_wrapped_step()

    def _check_script(self) -> None:
        """Check what the script has done between `wrap` and its training, such as loading only a part of the state."""
        is_first_round = self.rounds.round == 0
        if self._loaded == {"optimizer"} and self.rounds.has_memory and is_first_round and self.world.size > 1:
            warnings.warn(
                f"the optimizer's state was loaded and that of {self.plan.description} was not, so it starts anew; "
                "load it by decentral.load_state_dict",
                stacklevel=find_stack_level(),
            )
        self._loaded.clear()
        if not self._has_begun:
            self._has_begun = True
            if self.world.size > 1 and self.rounds.sends_gradients:
                check_not_private(self.model.parameters, self.plan.description)

    def _on_save(self) -> None:
        if self.world.size > 1:  # the script may import torch.distributed.checkpoint only now
            extend_planners()

    def see_load(self, module: nn.Module | None) -> None:
        """Note that weights are about to be loaded into `module`, or with None into any part of the model.

        Loads are ignored while the model holds the average of all nodes.
        """
        if not self.rounds.is_suspended:
            self._new_start.loads.see_load(module)

    def _on_optimizer_read(self, *_: Any) -> None:
        self._was_optimizer_read = True

    def _on_optimizer_loaded(self, *_: Any) -> None:
        if self.optimizer.state or not self._was_optimizer_read:  # accelerate reads a new one's state, and loads it
            self._loaded.add("optimizer")

    def accept_partial_load(self) -> None:
        """Do not warn that the optimizer's state was loaded without the method's; the caller has told the reason."""
        self._loaded.clear()

    def use_average(
        self, patience_s: float, matching: "WeightMatching | None" = None
    ) -> AbstractContextManager[nn.Module]:
        """See `decentral.evaluate_averaged`."""
        return self.average.use(patience_s, matching)

    def keep_average(self) -> None:
        """Make the average the node's own model, as if loaded; all ranks call it together, unless it is held."""
        self.average.hold()
        if not self.average.is_held:
            raise ConfigError("a model cannot be unwrapped within decentral.evaluate_averaged; do so after the block")
        self._new_start.loads.see_load(None)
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
                mean = self.average.compute_mean(values if is_source else torch.zeros_like(values), float(is_source))
                own.copy_(mean.view(own.shape))
        self.model.point_at(self.model.x)

    def read_statistics(self) -> Statistics:
        """See `decentral.stats`."""
        rounds = self.rounds
        graph = self.plan.node_plan.topology
        rank = self.world.rank
        of_average = {"averaged_nodes": self.average.node_count}
        if isinstance(rounds, RoundRunner):
            of_steps = read_statistics(rounds.node, () if graph is None else graph.neighbors(rank))
            return {key: value + self.average.merges.get(key, 0) for key, value in of_steps.items()} | of_average
        neighbors = self.world.size - 1 if rounds.has_one_model else 0
        return build_statistics(rounds.round, self.driver.bytes_sent[rank], rounds.waited_s, neighbors) | of_average

    def state_dict(self) -> dict[str, Any]:
        """See `decentral.state_dict`."""
        self.optimizer.loop.check_outside("decentral.state_dict")
        if self._saves_alone():
            self.rounds.pause()
        else:
            self._drain("decentral.state_dict")
            self.optimizer.loop.finish_left_loop()
        job_step = {"job_step": self.optimizer.loop.job_step} if self.rounds.is_asynchronous else {}
        position = self.optimizer.epochs.feed.state_dict()
        data = {} if position is None else {"data": position}
        return self.saver.save() | job_step | data | self.optimizer.loop.newest_state.name_job()

    def _saves_alone(self) -> bool:
        """Return whether to save while an asynchronous run goes on, since the other ranks do not join in this save."""
        node = self.rounds.node
        if not (node.is_in_segment and node.algorithm.never_waits and node.algorithm.survives):
            return False
        steps = self.rounds.step_count
        coordination = self.driver.coordination
        is_patient = not self._has_saved_alone
        votes = vote_between_steps(self.world, coordination, "decentral.state_dict", steps, is_patient=is_patient)
        self._has_saved_alone = votes is None
        return self._has_saved_alone

    def is_called_by_all(self, call: str) -> bool:
        """Return whether all living ranks make a call that saves; if not, tell the user once."""
        if self.rounds.is_in_loop and self.rounds.has_own_pace:
            is_by_all = False
        elif self.optimizer.loop.is_behind:
            return True  # the average will tell that this node is alone
        else:
            is_by_all = self._save_votes.do_all_come(call, self.average.position)
        if not is_by_all and not self._has_told_of_lone_save:
            self._has_told_of_lone_save = True
            line = f"node {self.world.rank} calls {call} without the others, so it saves its own model and optimizer; "
            line += "call it on all ranks to save the merged model, and to resume exactly"
            log_event(logging.WARNING, "saved_alone", line, node=self.world.rank)
        return is_by_all

    def _drain(self, action: str) -> None:
        """Finish the communication that is under way, within the script's call `action`."""
        self.optimizer.loop.check_outside(action)
        with (
            suppress(ExcludedNodeError),  # the node comes back before its next step
            self.driver.report_activity(Activity.WAITING, f"{action}, which here all ranks must call together"),
        ):
            self.rounds.drain()

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """See `decentral.load_state_dict`."""
        self._drain("decentral.load_state_dict")
        self.optimizer.loop.finish_left_loop(moves_schedulers=False)  # the script loads their states too
        self.saver.load(saved)
        self.optimizer.loop.job_step = saved.get("job_step", self.rounds.round)
        self.optimizer.loop.newest_state.see_load(self.optimizer.loop.job_step, saved)
        self.optimizer.epochs.load_position(saved.get("data"))
        self._loaded.add("algorithm")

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
                self.rounds.drain()
            except LostNeighborError as error:
                log_event(logging.WARNING, "messages_lost", f"messages that were in flight are lost: {error}")
        if is_graceful and not self.rounds.has_failed:
            on_finish()
        if not self.rounds.has_failed and not has_crashed:
            self._warn_if_alone()
            self.driver.coordination.report_finished(self.rounds.round)
        for handle in self._handles:
            handle.remove()
        self._guard.remove()
        CHECKPOINTED.discard(self)
        self.rounds.end(why)
        self.driver.close(graceful=is_graceful)

    def _warn_if_alone(self) -> None:
        """Warn if nodes trained without ever exchanging anything, judging by node 0."""
        rounds = self.rounds
        node = self.world.rank
        if not self.world.speaks_for_job or self.world.size == 1 or rounds.is_plain or self.world.returns:
            return
        if rounds.round and not self.driver.bytes_sent[node]:
            warnings.warn(
                f"nodes exchanged nothing in {rounds.round} steps of {self.plan.description}",
                stacklevel=find_stack_level(),
            )
        elif self._first_backward.has_run and not rounds.answer_total:
            warnings.warn(
                "the model was run in training, but step() of the optimizer that decentral.wrap returned was never "
                "called, so nodes exchanged nothing",
                stacklevel=find_stack_level(),
            )


def find_ending_error() -> BaseException | None:
    """Return the error of the script that has led to the present call, at its exit or in a handler; or None."""
    handled = sys.exception()
    return getattr(sys, "last_value", None) or (handled if isinstance(handled, Exception | KeyboardInterrupt) else None)


def _name_running_statistics(module: nn.Module) -> Iterator[str]:
    for name, _ in module.named_buffers():
        if name.rpartition(".")[2] in ("running_mean", "running_var"):
            yield name
