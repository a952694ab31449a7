"""The average of all nodes' models, which a wrapped module holds for an evaluation, or once training has ended."""

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, nn

from decentral.errors import ExcludedNodeError, LostMeetingError, LostNeighborError
from decentral.integrations.loop.arguments.rank_agreement import compare_progress
from decentral.integrations.loop.model.flat_model import FlatModel
from decentral.integrations.loop.model.weight_matching import check_same_matching, fit_matching, match_summand
from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.steps.round_progress import RoundProgress
from decentral.nn.weight_matching import WeightMatching
from decentral.runtime.averaged_model import average_vectors, to_summation_dtype
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_event
from decentral.runtime.health.reports import Activity
from decentral.runtime.launch.step_counts import SAME_NUMBER, StepCounts, poll
from decentral.runtime.launch.world import World
from decentral.runtime.merge import merge_models

Buffers = Literal["local", "average"]
ALLOWED_LAG_S = 5.0
"""Seconds that ranks may be apart before an average asks whether they take different numbers of steps."""
_PLACE = "decentral.evaluate_averaged"


class LastAverage(NamedTuple):
    """An average that all living nodes have seen to its end."""

    vector: Tensor | None  # (d,) in main memory; only at the first of them, if that is not node 0
    step_count: int


@dataclass(eq=False)
class ModelAverage:
    """The averages of one wrapped model on this node; see `WrappedModel` for the arguments.

    Attributes:
        merges: their share of the statistics.
        is_held: whether the module has the average outside of any context.
        node_count: how many nodes the latest average covers; 0 before the first.
    """

    world: World
    driver: RankDriver
    model: FlatModel
    rounds: RoundProgress
    optimizer: GossipOptimizer
    buffers: Buffers
    run_number: int
    counts: StepCounts
    matching: WeightMatching | None  # that `wrap` was given
    merges: dict[str, Any] = field(default_factory=Counter)
    is_held: bool = False
    node_count: int = 0
    _average_count: int = 0
    _was_alone: bool = False  # the last time; a script that comes back passes through many averages
    _last: LastAverage | None = None
    _merged_bytes: int = 0  # by this rank
    _exit: ExitStack = field(default_factory=ExitStack)
    _own_buffers: dict[int, tuple[Tensor, Tensor]] = field(default_factory=dict)  # by id, each and its own value

    @contextmanager
    def use(self, patience_s: float, matching: WeightMatching | None = None) -> Iterator[nn.Module]:
        """Make the module the average within the context, unless it is; all ranks enter and exit it together.

        Raises:
            LostNeighborError: a rank failed or did not enter in time.
        """
        if self.is_held and matching is not None:
            self._leave()
        if self.rounds.is_suspended:
            yield self.model.module
            return
        is_alone = self._enter(matching)
        average = self.model.held_vector
        try:
            yield self.model.module
        finally:
            self._leave()
        if not is_alone:
            with suppress(ExcludedNodeError, LostMeetingError):  # the node trains on, or comes back
                compare_progress(self.driver, self.world.rank, self.rounds, self.optimizer, patience_s)
                takes_charge = self.world.transport.survive and self.driver.living_nodes[0] == self.world.rank > 0
                self._last = LastAverage(average.cpu() if takes_charge else None, self.rounds.step_count)

    @property
    def last(self) -> LastAverage | None:
        """The average of the latest `use`, if that has ended with a meeting, and no step has followed."""
        return self._last if self._last is not None and self._last.step_count == self.rounds.step_count else None

    def hold(self) -> None:
        """Make the module the average until `keep`; the node's own model can still be saved."""
        if not self.rounds.is_suspended:
            self._enter(None)
            self.is_held = True

    @torch.no_grad()
    def keep(self) -> None:
        """Make the node's own model what the module has now, which is the held average or weights loaded since."""
        self.driver.finish_exchanges()  # of a round that has begun, and may be sending the node's own model
        self.model.take_parameters()
        self._own_buffers.clear()
        self.rounds.node.guard.forget()
        self._leave()

    def read_own_buffers(self) -> dict[str, Tensor]:
        """Return the node's own buffers by name, also while the module has the average."""
        named = self.model.module.named_buffers()
        return {name: self._own_buffers.get(id(buffer), (buffer, buffer))[1] for name, buffer in named}

    def _enter(self, matching: WeightMatching | None) -> bool:
        """Return whether the node has had to take its own model for the average."""
        matching = fit_matching(matching, self.model) or self.matching
        self.optimizer.loop.check_outside(_PLACE)
        self.world.ranks.agree(_PLACE)
        self._last = None
        nodes: tuple[int, ...] | None = ()  # None if no nodes have met
        try:
            self.optimizer.loop.finish_left_loop()
            self.rounds.drain()
            if self.world.transport.survive:
                self.model.read_parameters()
                self.rounds.node.guard.check()
            is_alone = self.optimizer.loop.is_behind
            with (
                self.driver.report_activity(Activity.WAITING),
                self.world.ranks.fail_together(_PLACE, ExcludedNodeError, LostMeetingError),
            ):
                average, buffers, means = self._read_own_model() if is_alone else self._compute_average(matching)
            nodes = () if is_alone else self.driver.living_nodes
        except (ExcludedNodeError, LostMeetingError) as error:
            is_alone, (average, buffers, means) = True, self._read_own_model()
            nodes = None if isinstance(error, LostMeetingError) else ()
        self.node_count = len(nodes) if nodes else 1
        self._was_alone = is_alone
        if self.driver.health is not None and nodes is not None:
            self.driver.health.see_average(nodes)
        self._count_merge()
        self._exit.enter_context(self.driver.report_activity(Activity.EVALUATING))
        self._exit.enter_context(self.model.use_vector(average))
        self._exit.enter_context(self.rounds.suspend())
        with torch.no_grad():
            self._own_buffers = {id(buffer): (buffer, buffer.clone()) for buffer in buffers}
            for buffer, mean in zip(buffers, means, strict=True):
                buffer.copy_(mean)
        torch.clear_autocast_cache()  # it holds casts of the node's own parameters
        return is_alone

    @torch.no_grad()
    def _leave(self) -> None:
        for buffer, own in self._own_buffers.values():
            buffer.copy_(own)
        self._own_buffers = {}
        self.is_held = False
        self._exit.close()
        torch.clear_autocast_cache()

    def _read_own_model(self) -> tuple[Tensor, list[Tensor], list[Tensor]]:
        line = f"node {self.world.rank} cannot average with the others here, so it evaluates its own model"
        if self.world.ranks.is_first and not (self._was_alone or self.optimizer.loop.is_over):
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
            return average, [buffers[n] for n in changed], [values[n] for n in changed]

    def _merge(self, summand: Tensor, weight: float | None) -> Tensor:
        """Return the averaged parameters `(d,)`; count the cost in the statistics, if it is a part of the method."""
        dtype = self.model.x.dtype if self.model.is_sharded else self.model.dtype  # as `use_vector` holds them
        if not self.rounds.node.algorithm.ends_with_merge:
            return self.compute_mean(summand, weight).to(dtype)
        node = self.world.rank
        wide = to_summation_dtype(summand).contiguous()
        weights = None if weight is None else {node: weight}
        model, seconds, nbytes = merge_models(self.driver, {node: wide}, weights, self.model.layout, dtype)
        self.merges.update(waited_s=seconds)
        self._merged_bytes += nbytes
        return model

    def _count_merge(self) -> None:
        """Count the bytes that all ranks of the node have sent in merges."""
        self.merges["bytes_sent"] = int(sum(self.world.ranks.agree(_PLACE, self._merged_bytes)[0]))

    def _average_buffer(self, buffer: Tensor, weight: float | None) -> Tensor:
        vector = to_summation_dtype(buffer.reshape(-1))
        return self.compute_mean(vector * (weight or 1), weight).to(buffer.dtype).view(buffer.shape)

    def _wait_for_all(self) -> None:
        """Wait until all ranks call `use`: otherwise sums of training rounds could be added to the average."""
        self._average_count += 1
        store = self.world.run_store(self.run_number, f"average/{self._average_count}")
        timeout_s = self.world.transport.timeout_s
        steps = self.rounds.round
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
                        f"node takes more; {SAME_NUMBER}; and every rank must enter it"
                    )
                self.counts.check_others(self.run_number, _PLACE)
                if monotonic() - began > timeout_s:
                    raise LostNeighborError(
                        f"node {self.world.rank} waited {timeout_s:g} s in decentral.evaluate_averaged for all others; "
                        "every rank must enter it, after the same number of steps"
                    )

    def compute_mean(self, x: Tensor, weight: float | None = None) -> Tensor:
        """Return the mean over all nodes, weighted if weights are given; the sum is computed in float32 at least."""
        node = self.world.rank
        wide = to_summation_dtype(x).contiguous()
        return average_vectors(self.driver, {node: wide}, None if weight is None else {node: weight}).to(x.dtype)
