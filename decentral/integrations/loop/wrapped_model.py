"""A wrapped model on this node: begins its rounds, and evaluates the average."""

import logging
import sys
import warnings
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from decentral.errors import ExcludedNodeError, LostMeetingError, LostNeighborError
from decentral.integrations.loop.data_parallel import check_not_within_ddp
from decentral.integrations.loop.distributed_checkpoint import (
    CHECKPOINTED,
    PACKAGE,
    add_algorithm_state,
    extend_planners,
    load_algorithm_state,
)
from decentral.integrations.loop.flat_model import FlatModel
from decentral.integrations.loop.module_hooks import ModuleHooks
from decentral.integrations.loop.new_start import NewStart
from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.plans import Plan
from decentral.integrations.loop.rank_agreement import compare_progress
from decentral.integrations.loop.recomputation import is_in_backward, will_be_recomputed
from decentral.integrations.loop.round_progress import RoundProgress
from decentral.integrations.loop.rounds import RoundRunner
from decentral.integrations.loop.saved_state import StateSaver
from decentral.integrations.loop.step_guard import StepGuard
from decentral.integrations.loop.weight_matching import check_same_matching, fit_matching, match_summand
from decentral.nn.weight_matching import WeightMatching
from decentral.optim.state import iterate_state_tensors
from decentral.runtime.averaged_model import average_vectors, to_summation_dtype
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_event
from decentral.runtime.launch.step_counts import SAME_NUMBER, StepCounts, poll
from decentral.runtime.launch.world import World
from decentral.runtime.merge import merge_models
from decentral.runtime.statistics import Statistics, build_statistics, read_statistics
from decentral.runtime.transport.devices import is_capturing_graph

Buffers = Literal["local", "average"]
ALLOWED_LAG_S = 5.0
"""Seconds that ranks may be apart before `use_average` asks whether they take different numbers of steps."""


@dataclass(eq=False)
class WrappedModel:
    """A model, its optimizer and the algorithm that connects them.

    Args:
        plan: the algorithm and its topology.
        buffers: whether `use_average` averages floating-point buffers (running statistics) or keeps each node's own.
        run_number: number of this model among those that the job has wrapped.
        counts: the ranks' numbers of steps.
    """

    world: World
    driver: RankDriver
    model: FlatModel
    rounds: RoundProgress
    optimizer: GossipOptimizer
    plan: Plan
    buffers: Buffers
    run_number: int
    counts: StepCounts
    matching: WeightMatching | None = None  # that `wrap` was given
    _handles: list[ModuleHooks | RemovableHandle] = field(default_factory=list)
    _average_count: int = 0  # number of calls of `use_average`
    _merges: dict[str, Any] = field(default_factory=Counter)  # their share of the statistics
    join_count: int = 0  # number of calls of `decentral.finish_steps`
    _loaded: set[str] = field(default_factory=set)  # "optimizer" and "algorithm", if loaded since the last round

    def __post_init__(self) -> None:
        rounds, inner = self.rounds, self.optimizer.inner
        if rounds.works_on_request:  # the trained model is not the node's own
            self.buffers = "average"
        self._new_start: NewStart | None = None
        if rounds.has_memory or rounds.needs_one_start:
            self._new_start = NewStart(self.world, self.model, rounds, self.counts, self.run_number, self._compute_mean)
            rounds.observer = self._new_start
        self._saver = StateSaver(self.world, self.model, rounds, self.plan, self._new_start)
        self._handles = [
            *(ModuleHooks(owner, self._on_forward, self._on_save, self.see_load) for owner in self.model.owners),
            inner.register_state_dict_post_hook(partial(add_algorithm_state, self)),
            inner.register_load_state_dict_pre_hook(partial(load_algorithm_state, self)),
            inner.register_load_state_dict_post_hook(self._on_optimizer_loaded),
        ]
        CHECKPOINTED.add(self)
        if PACKAGE in sys.modules:
            extend_planners()
        self._guard = StepGuard(self.model, self.optimizer)
        found = None if self.rounds.is_plain else next(_running_statistics(self.model.module), None)
        if found is not None and self.buffers == "local" and self.world.size > 1 and self.world.rank == 0:
            warnings.warn(
                f"{found} and other buffers stay each node's own, while parameters are averaged; "
                'use GroupNorm, or buffers="average" to average them in decentral.evaluate_averaged',
                stacklevel=5,
            )

    def _on_forward(self) -> None:
        """Begin the next round at the first forward pass in training after the last round."""
        if not self.model.module.training or self.rounds.is_suspended or is_capturing_graph():
            return
        check_not_within_ddp(self.model)
        if self.rounds.is_running and torch.is_grad_enabled():
            self.rounds.see_forward()
        if self.rounds.is_running or not (torch.is_grad_enabled() or will_be_recomputed()):
            return
        if self._loaded == {"optimizer"} and self.rounds.has_memory and self.rounds.round == 0 < self.world.size - 1:
            warnings.warn(
                f"the optimizer's state was loaded and that of {self.plan.description} was not, so it starts anew; "
                "load it by decentral.load_state_dict",
                stacklevel=6,
            )
        self._loaded.clear()
        if is_in_backward():
            self.rounds.begin_late("backward pass")
        else:
            self.rounds.begin()

    def _on_save(self) -> None:
        if self.world.size > 1:  # the script may import torch.distributed.checkpoint only now
            extend_planners()

    def see_load(self, module: nn.Module | None) -> None:
        """Note that weights are about to be loaded into a module, or into any; not while the model is the average."""
        if self._new_start is not None and not self.rounds.is_suspended:
            self._new_start.loads.see_load(module)

    def _on_optimizer_loaded(self, *_: Any) -> None:
        self._loaded.add("optimizer")

    @contextmanager
    def use_average(self, patience_s: float, matching: WeightMatching | None = None) -> Iterator[nn.Module]:
        """Make the module the average of all nodes' models within the context; all ranks enter and exit it together.

        Raises:
            LostNeighborError: a rank failed or did not enter in time.
        """
        module = self.model.module
        matching = fit_matching(matching, self.model) or self.matching
        self.optimizer.loop.check_outside("decentral.evaluate_averaged")
        try:
            self.rounds.drain()
            is_alone = self.optimizer.loop.is_behind
            average, own, mean = self._read_own_model() if is_alone else self._compute_average(matching)
        except (ExcludedNodeError, LostMeetingError):
            is_alone, (average, own, mean) = True, self._read_own_model()
        with self.model.use_vector(average), _use_values(own, mean), self.rounds.suspend():
            torch.clear_autocast_cache()  # it holds casts of the node's own parameters
            yield module
        torch.clear_autocast_cache()
        if not is_alone:
            with suppress(ExcludedNodeError, LostMeetingError):  # the node trains on, or comes back
                compare_progress(self.driver, self.world.rank, self.rounds, self.optimizer, patience_s)

    def _read_own_model(self) -> tuple[Tensor, list[Tensor], list[Tensor]]:
        line = f"node {self.world.rank} cannot average with the others here, so it evaluates its own model"
        log_event(logging.WARNING, "not_averaged", line, node=self.world.rank)
        self.model.read_parameters()
        with torch.inference_mode(False):
            return self.model.x.clone(), [], []

    def _compute_average(self, matching: WeightMatching | None) -> tuple[Tensor, list[Tensor], list[Tensor]]:
        """Return the mean `(d,)` of the living nodes' models, the buffers that it changes, and their values."""
        if not self.world.transport.survive:  # whose collectives wait for the living themselves
            self._wait_for_all()
        check_same_matching(matching, self.driver)
        self.model.check_unchanged()
        self.model.read_parameters()
        with torch.inference_mode(False), torch.no_grad():
            summand, weight = self.rounds.averaging_weight()
            values = buffers = dict(self.model.module.named_buffers())
            if matching is not None:
                summand, values = match_summand(matching, self.model, self.driver, summand, weight)
            average = self._merge(summand, weight)
            if self.buffers == "average":
                # A hub has seen no sample, and so has no statistics.
                share = max(self.rounds.answer_total, 1e-6) if self.rounds.works_on_request else None
                floating = {name: value for name, value in values.items() if value.is_floating_point()}
                values = {name: self._average_buffer(b, share) for name, b in floating.items()}
            changed = [name for name in values if values[name] is not buffers[name]]
            return average.to(self.model.x.dtype), [buffers[n] for n in changed], [values[n] for n in changed]

    def _merge(self, summand: Tensor, weight: float | None) -> Tensor:
        """Return the averaged parameters `(d,)`; count the cost in the statistics, if it is a part of the method."""
        if not self.rounds.node.algorithm.ends_with_merge:
            return self._compute_mean(summand, weight)
        node, wide = self.world.rank, to_summation_dtype(summand).contiguous()
        weights = None if weight is None else {node: weight}
        model, seconds, nbytes = merge_models(self.driver, {node: wide}, weights, self.model.layout)
        self._merges.update(waited_s=seconds, bytes_sent=nbytes)
        return model

    def _average_buffer(self, buffer: Tensor, weight: float | None) -> Tensor:
        vector = to_summation_dtype(buffer.reshape(-1))
        return self._compute_mean(vector * (weight or 1), weight).to(buffer.dtype).view(buffer.shape)

    def _wait_for_all(self) -> None:
        """Wait until all ranks call `use_average`: otherwise sums of training rounds could be added to the average."""
        self._average_count += 1
        store = self.world.run_store(self.run_number, f"average/{self._average_count}")
        timeout_s, steps = self.world.transport.timeout_s, self.rounds.round
        store.add("ranks", 1)
        began = monotonic()
        is_complete = partial(poll, lambda: store.add("ranks", 0) == self.world.size)
        if is_complete(ALLOWED_LAG_S):
            return
        with self.counts.ask() as read_begun, self.rounds.wait_since(began):
            while not is_complete(ALLOWED_LAG_S):
                if (
                    not self.rounds.is_asynchronous
                    and read_begun(self.run_number) > steps
                    and not is_complete(ALLOWED_LAG_S)
                ):
                    raise LostNeighborError(
                        f"node {self.world.rank} is in decentral.evaluate_averaged after {steps} steps, and another "
                        f"node takes more; {SAME_NUMBER}"
                    )
                self.counts.check_others(self.run_number, "decentral.evaluate_averaged")
                if monotonic() - began > timeout_s:
                    raise LostNeighborError(
                        f"node {self.world.rank} waited {timeout_s:g} s in decentral.evaluate_averaged for all others; "
                        "every rank must enter it, after the same number of steps"
                    )

    def _compute_mean(self, x: Tensor, weight: float | None = None) -> Tensor:
        """Return the mean over all nodes, weighted if weights are given; the sum is computed in float32 at least."""
        node, wide = self.world.rank, to_summation_dtype(x).contiguous()
        return average_vectors(self.driver, {node: wide}, None if weight is None else {node: weight}).to(x.dtype)

    @torch.no_grad()
    def copy_from(self, source: int) -> None:
        """Copy the model and the local optimizer's state from a node; all ranks call it together."""
        tensors = [self.model.x, *self.model.module.buffers(), *iterate_state_tensors(self.optimizer.inner)]
        is_source = self.world.rank == source
        self.model.read_parameters()
        for tensor in tensors:
            if isinstance(tensor, Tensor) and tensor.is_floating_point():
                own = tensor.reshape(-1)
                mean = self._compute_mean(own if is_source else torch.zeros_like(own), float(is_source))
                tensor.copy_(mean.view(tensor.shape))
        self.model.point_at(self.model.x)

    def read_statistics(self) -> Statistics:
        """See `decentral.stats`."""
        rounds, graph, rank = self.rounds, self.plan.node_plan.topology, self.world.rank
        if isinstance(rounds, RoundRunner):
            of_steps = read_statistics(rounds.node, () if graph is None else graph.neighbors(rank))
            return {key: value + self._merges.get(key, 0) for key, value in of_steps.items()}
        neighbors = self.world.size - 1 if rounds.has_one_model else 0
        return build_statistics(rounds.round, self.driver.bytes_sent[rank], rounds.waited_s, neighbors)

    def state_dict(self) -> dict[str, Any]:
        """See `decentral.state_dict`."""
        self._drain("decentral.state_dict")
        job_step = {"job_step": self.optimizer.loop.job_step} if self.rounds.is_asynchronous else {}
        return self._saver.save() | job_step

    def _drain(self, action: str) -> None:
        self.optimizer.loop.check_outside(action)
        with suppress(ExcludedNodeError):  # the node comes back before its next step
            self.rounds.drain()

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """See `decentral.load_state_dict`."""
        self._drain("decentral.load_state_dict")
        self._saver.load(saved)
        self.optimizer.loop.job_step = saved.get("job_step", self.rounds.round)
        self.counts.forget_rounds(self.run_number)
        self._loaded.add("algorithm")

    def close(self, why: str) -> None:
        """Remove the hooks from the model, which keeps its parameters, and close the links."""
        has_crashed = getattr(sys, "last_value", None) is not None
        is_graceful = not has_crashed and not isinstance(sys.exception(), Exception | KeyboardInterrupt)
        if is_graceful:
            try:
                self.rounds.drain()
            except LostNeighborError as error:
                log_event(logging.WARNING, "messages_lost", f"messages that were in flight are lost: {error}")
        if not self.rounds.has_failed and not has_crashed:
            self._warn_if_alone()
            self.counts.report_end(self.run_number, self.rounds.round)
        for handle in self._handles:
            handle.remove()
        self._guard.remove()
        CHECKPOINTED.discard(self)
        self.rounds.end(why)
        self.driver.close(graceful=is_graceful)

    def _warn_if_alone(self) -> None:
        """Warn if nodes trained without ever exchanging anything, judging by node 0."""
        rounds, node = self.rounds, self.world.rank
        if node > 0 or self.world.size == 1 or rounds.is_plain or self.world.returns or self.driver.bytes_sent[node]:
            return
        if rounds.round:
            warnings.warn(f"nodes exchanged nothing in {rounds.round} steps of {self.plan.description}", stacklevel=5)
        elif rounds.is_running:
            warnings.warn(
                "the model was run in training, but step() of the optimizer that decentral.wrap returned was never "
                "called, so nodes exchanged nothing",
                stacklevel=5,
            )


def _running_statistics(module: nn.Module) -> Iterator[str]:
    for name, _ in module.named_buffers():
        if name.rpartition(".")[2] in ("running_mean", "running_var"):
            yield name


@contextmanager
def _use_values(tensors: list[Tensor], values: list[Tensor]) -> Iterator[None]:
    """Set the values of tensors within the context, and restore their own afterwards."""
    own = [tensor.clone() for tensor in tensors]
    _fill(tensors, values)
    try:
        yield
    finally:
        _fill(tensors, own)


@torch.no_grad()
def _fill(tensors: list[Tensor], values: list[Tensor]) -> None:
    for tensor, value in zip(tensors, values, strict=True):
        tensor.copy_(value)
