"""The connection of this process to the other ranks, and the models that it has wrapped."""

import gc
import warnings
from collections.abc import Iterator, Sequence
from functools import partial
from hashlib import sha256
from itertools import count
from numbers import Integral
from typing import cast
from weakref import WeakSet, finalize, ref

import networkx as nx
import torch
from torch import nn
from torch.optim import Optimizer

from decentral.errors import ConfigError, find_stack_level
from decentral.integrations.loop.arguments.data_parallel import check_not_data_parallel
from decentral.integrations.loop.arguments.plans import Planner
from decentral.integrations.loop.arguments.rank_agreement import (
    check_own_device,
    compare_arguments,
    compare_within_node,
    gather_sample_counts,
)
from decentral.integrations.loop.arguments.settings import SectionSpec, prefix_errors_with_key
from decentral.integrations.loop.ddp.node_gradients import NodeGradients
from decentral.integrations.loop.ddp.plain_rounds import PlainRounds
from decentral.integrations.loop.measurement.step_log import StepLog
from decentral.integrations.loop.model.flat_model import FlatModel
from decentral.integrations.loop.model.model_average import Buffers
from decentral.integrations.loop.model.model_share import ModelShare
from decentral.integrations.loop.model.sharded_model import check_shards
from decentral.integrations.loop.model.weight_matching import fit_matching
from decentral.integrations.loop.neighbors import Neighbors
from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.optimizers.inner_optimizers import JointOptimizer, list_nested_optimizers
from decentral.integrations.loop.optimizers.user_optimizer import UserOptimizer
from decentral.integrations.loop.state.last_model import LastModel, take_last_model
from decentral.integrations.loop.state.newest_state import NewestState
from decentral.integrations.loop.state.shared_state import UntrainedTensors, check_shareable, divide_optimizer
from decentral.integrations.loop.steps.first_gradient import fingerprint
from decentral.integrations.loop.steps.joining import Joined, join
from decentral.integrations.loop.steps.round_progress import RoundProgress
from decentral.integrations.loop.steps.step_loop import StepLoop
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.interface.algorithm import Algorithm
from decentral.interface.fused import warm_up
from decentral.nn.weight_matching import WeightMatching
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_consensus_step
from decentral.runtime.handover import OPTIMIZER, UNTRAINED
from decentral.runtime.initial_model import broadcast_initial_model, broadcast_within_node
from decentral.runtime.launch.driver_building import build_driver
from decentral.runtime.launch.groups.node_group import NodeProcessGroups
from decentral.runtime.launch.process_settings import return_freed_memory
from decentral.runtime.launch.step_counts import StepCounts
from decentral.runtime.launch.supervision.leaving import leave_on_trouble
from decentral.runtime.launch.world import World
from decentral.runtime.planning.consensus_step import ConsensusSteps
from decentral.runtime.programs.network import Network
from decentral.runtime.programs.peer import ProgramPeer
from decentral.runtime.shards import is_sharded, reshard


class Session:
    """The ranks and wrapped models from `decentral.init` to `decentral.shutdown`.

    Args:
        epochs: yields a number for each wrapped model, the same on all ranks.
        log: times the steps of the first wrapped model.
    """

    def __init__(self, world: World, epochs: Iterator[int] | None = None, log: StepLog | None = None) -> None:
        self.world = world
        self._log = log
        self._run_numbers = count() if epochs is None else epochs
        self._unused_number: int | None = None  # after invalid arguments, which only this rank may have given
        self._has_wrapped = False
        self._last_model = LastModel(world)
        self._wrapped: list[ref[WrappedModel]] = []
        self._neighbors = WeakSet[Neighbors]()
        self._abandoned: list[RankDriver] = []  # of models that exist no more; see `_close_abandoned`
        self.counts = StepCounts(world.open_store("steps"), world.rank, self._list_rounds, world.transport.timeout_s)
        self._planner = Planner(world, ConsensusSteps(world, log=log_consensus_step if world.speaks_for_job else None))
        self.node_groups = NodeProcessGroups(world)

    def wrap(
        self,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer],
        *,
        algorithm: SectionSpec | type[Algorithm] = "dsgd",
        topology: SectionSpec | nx.Graph = "ring",
        compression: str | None = None,
        buffers: Buffers = "local",
        synchronize: bool = True,
        seed: int = 0,
        samples: int | None = None,
        rate_factor: float = 1.0,
        weight_matching: WeightMatching | None = None,
    ) -> tuple[nn.Module, GossipOptimizer]:
        """See `decentral.wrap`; `rate_factor` multiplies the optimizer's learning rates."""
        self._close_abandoned()
        optimizer = read_optimizer(optimizer)
        self._check_arguments(model, optimizer, buffers, samples)
        self._check_survival()
        reshard(model)
        if self.world.ranks.size > 1 and any(map(is_sharded, model.parameters())):
            check_shards(model, self.world.node_ranks)
        else:
            check_not_data_parallel(model, optimizer)
        beside = self._end_earlier_stage(model, optimizer)
        local = UserOptimizer(optimizer, FlatModel(model, optimizer), rate_factor)
        epoch = self._unused_number = next(self._run_numbers) if self._unused_number is None else self._unused_number
        plan = self._planner.plan(algorithm, compression, topology, local.model, local, synchronize, seed, epoch)
        flat = plan.flat
        if (matching := fit_matching(weight_matching, flat)) is not None:
            plan.match_weights(matching)
        graph = plan.node_plan.topology
        layout = [tuple(block) for block in flat.layout]
        fingerprint = None if graph is None else graph.fingerprint
        run = _digest(plan.description, fingerprint, layout, flat.dtype, buffers, seed)
        self._unused_number = None
        with prefix_errors_with_key():
            world = self.world.with_device(flat.x.device)
        check_own_device(world, epoch, flat.x.device)
        arguments = {"synchronize": str(synchronize), "samples": "None" if samples is None else "a number"}
        compare_within_node(world, model, type(plan.options).__name__)
        compare_arguments(world, epoch, run, plan.description, model, optimizer, arguments)
        if flat.x.is_cpu:
            warm_up(flat.x.dtype)
        driver = plan.node_plan.connect(
            world, flat.x, flat.layout, experiment_digest=run, run_index=epoch, sent_dtype=flat.dtype
        )
        try:
            part = nn.ParameterList(flat.parameters) if beside else model
            self._copy_first_model(driver, flat, optimizer, part, synchronize)
            counts = gather_sample_counts(world, driver, epoch, samples)
            rounds = plan.build_rounds(self.world, driver, self.counts, epoch, counts)
            if world.ranks.size > 1 and not flat.is_sharded and not rounds.has_one_model:
                group = self.node_groups.ensure_group(world.node_ranks)
                local.ranks = world.ranks
                rounds.gradients = NodeGradients(rounds.node, flat, world, group, epoch, always=local.needs_closure)
            rounds.log = self._log
            self._log = None
            if rounds.log is not None:
                sender = rounds if isinstance(rounds, PlainRounds) else driver
                rounds.log.describe(plan.description, lambda: sender.transports)
            links = None if graph is None else graph.graph
            newest = NewestState(world, driver, flat, optimizer, rounds, links, self.counts, epoch)
            loop = StepLoop(
                world, driver, rounds, epoch, self._list_rounds, newest, partial(take_last_model, world, flat)
            )
            outer = GossipOptimizer(optimizer, rounds, local, loop)
            if world.transport.survive:
                check_shareable(OPTIMIZER, own_part := divide_optimizer(optimizer, flat), flat.x)
                check_shareable(UNTRAINED, untrained := UntrainedTensors(flat), flat.x)
                rounds.shared.update({UNTRAINED: untrained, OPTIMIZER: own_part})
            wrapped = WrappedModel(world, driver, flat, rounds, outer, plan, buffers, epoch, self.counts, matching)
        except BaseException:
            driver.close()
            raise
        for other in beside:  # each leaves out only what neither trains
            flat.left_out = other.model.left_out = {
                key: flat.left_out[key] for key in other.model.left_out if key in flat.left_out
            }
        self._wrapped.append(ref(wrapped))
        self._has_wrapped = True
        self._last_model.health = driver.health
        return_freed_memory()  # that of the parameters, which have moved to one vector, and of the compiler
        finalize(wrapped, self._abandoned.append, driver).atexit = False
        if self.world.size > 1:
            self.counts.start()
        return model, wrapped.optimizer

    def link_neighbors(self, network: Network, device: torch.device) -> Neighbors:
        """See `decentral.neighbors`."""
        if self.world.transport.survive:
            raise ConfigError("decentral.neighbors cannot be combined with `survive`, which is for a wrapped model")
        self._close_abandoned()
        number = next(self._run_numbers)
        graph = network.topology
        digest = _digest(graph.fingerprint, network.compression.model_dump(), network.seed)
        if self.world.broadcast_text(f"neighbors/{number}", str(digest)) != str(digest):
            raise ConfigError(
                f"node {self.world.rank} has another topology, compression or seed than node 0; every rank must call "
                "decentral.neighbors with the same"
            )
        with prefix_errors_with_key():
            driver = build_driver(self.world.with_device(device), graph, digest, number)
        explain = partial(self.counts.explain_loss, number=number, neighbors=())
        self._neighbors.add(neighbors := Neighbors(ProgramPeer(network, self.world.rank), driver, explain))
        finalize(neighbors, self._abandoned.append, driver).atexit = False
        return neighbors

    def _close_abandoned(self) -> None:
        """Close the links of models that exist no more, as after each trial of a search; these would run out of files.

        A model and its hooks refer to each other, so only the garbage collector can tell that nobody uses them.
        """
        if len(self._list_wrapped()) > 1:
            gc.collect()
        while self._abandoned:
            self._abandoned.pop().close(graceful=False)  # neighbors may still have their models

    def _check_survival(self) -> None:
        if self.world.transport.survive and self._has_wrapped:
            raise ConfigError(
                "found a second decentral.wrap with `survive`, under which a job trains one model; put the models "
                "into one module, and wrap it once with a list of the optimizers; or leave `survive` out"
            )

    def _list_rounds(self) -> dict[int, RoundProgress]:
        """Return the rounds of each model that still exists, by its number; called by other threads too."""
        found = [wrapped for reference in self._wrapped if (wrapped := reference()) is not None]
        return {wrapped.run_number: wrapped.rounds for wrapped in found}

    def _list_wrapped(self) -> list[WrappedModel]:
        """Return the wrapped models that still exist."""
        self._wrapped = [reference for reference in self._wrapped if reference() is not None]
        return [wrapped for reference in self._wrapped if (wrapped := reference()) is not None]

    def _copy_first_model(
        self, driver: RankDriver, flat: FlatModel, optimizer: Optimizer, part: nn.Module, synchronize: bool
    ) -> None:
        """Copy a part of the model from the node's first rank, and to that from node 0 if nodes are to `synchronize`.

        Warn if this rank's own model was already trained.
        """
        world = self.world
        is_from_node_0 = synchronize and world.size > 1 and not world.returns
        has_copies = world.ranks.size > 1 and not flat.is_sharded
        if isinstance(flat, ModelShare) and flat.is_sharded:  # FSDP takes the copies of a shard as they are
            flat.share.mark_changed()
        if not (is_from_node_0 or has_copies):
            return
        before = fingerprint(flat.x) if optimizer.state and is_from_node_0 else None
        if is_from_node_0 and (world.ranks.is_first or not has_copies):
            broadcast_initial_model(driver, part, patience_s=world.transport.connect_timeout_s)
        if has_copies:
            broadcast_within_node(world.ranks, part)
        flat.read_parameters()
        if before is not None and before != fingerprint(flat.x):
            warnings.warn(
                f"node {self.world.rank} had trained its model before and now starts from node 0's; load checkpoints "
                "after decentral.wrap, or give it synchronize=False",
                stacklevel=find_stack_level(),
            )

    def _check_arguments(self, model: nn.Module, optimizer: Optimizer, buffers: str, samples: int | None) -> None:
        if not isinstance(model, nn.Module) or not isinstance(optimizer, Optimizer):
            found = f"{type(model).__name__}, {type(optimizer).__name__}"
            raise ConfigError(f"found decentral.wrap({found}, ...); required: a torch.nn.Module, then its optimizer")
        if samples is not None and (not isinstance(samples, Integral) or samples < 1):
            raise ConfigError(f"found samples={samples!r}; required: how many training samples this node has")
        if buffers not in ("local", "average"):
            raise ConfigError(f"found buffers {buffers!r}; required: 'local' or 'average'")
        if isinstance(optimizer, GossipOptimizer):
            raise ConfigError("this optimizer is wrapped already; call decentral.unwrap(model) before a second stage")

    def _end_earlier_stage(self, model: nn.Module, optimizer: Optimizer) -> list[WrappedModel]:
        """Unwrap a model if a new optimizer is to train the same parameters; return its rounds that go on."""
        earlier = self._search_wrapped(model)
        ids = {*map(id, model.parameters())}
        others = [wrapped for wrapped in self._list_wrapped() if wrapped not in earlier]
        if any(id(parameter) in ids for wrapped in others for parameter in wrapped.model.module.parameters()):
            raise ConfigError("a part of this model, or one around it, is wrapped already; wrap the whole of it")
        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        if not any(wrapped.model.count_trained(parameters) for wrapped in earlier):
            return earlier
        self.unwrap(model)
        return []

    def unwrap(self, model: nn.Module, *, average: bool = True) -> None:
        """See `decentral.unwrap`."""
        found = self.find_all_wrapped(model)
        for wrapped in found:
            wrapped.optimizer.loop.check_outside("decentral.unwrap")
            if average or wrapped.rounds.is_suspended:
                wrapped.keep_average()
        for wrapped in found:
            self._wrapped = [reference for reference in self._wrapped if reference() is not wrapped]
            why = "the model was unwrapped, or wrapped with another optimizer; step what `wrap` returned last"
            self._last_model.weights = wrapped.close(why)

    def find_wrapped(self, model_or_optimizer: object) -> WrappedModel:
        """Return the first of `find_all_wrapped`."""
        return self.find_all_wrapped(model_or_optimizer)[0]

    def find_all_wrapped(self, model_or_optimizer: object) -> list[WrappedModel]:
        """Return the rounds of an optimizer, or those of a model's optimizers; raise ConfigError if it has none."""
        if not (found := self._search_wrapped(model_or_optimizer)):
            kind = type(model_or_optimizer).__name__
            raise ConfigError(f"this {kind} is not one that decentral.wrap returned in this session")
        return found

    def is_wrapped(self, model: nn.Module) -> bool:
        """Return whether `wrap` has returned this model."""
        return bool(self._search_wrapped(model))

    def _search_wrapped(self, wanted: object) -> list[WrappedModel]:
        inner = getattr(wanted, "_orig_mod", None), getattr(wanted, "_module", None)  # of torch.compile, and of Opacus
        ids = {*map(id, (wanted, *inner, *list_nested_optimizers(wanted)))}
        return [each for each in self._list_wrapped() if id(each.model.module) in ids or id(each.optimizer) in ids]

    def join(self, models: Sequence[nn.Module]) -> Joined:
        """See `decentral.finish_steps`."""
        if not models:
            raise ConfigError("decentral.finish_steps() without a model; give it the models that the loop has trained")
        found = [wrapped for model in models for wrapped in self.find_all_wrapped(model)]
        join(found, self.counts)
        return Joined(found, self.counts)

    def should_save(self) -> bool:
        """See `decentral.should_save`."""
        return self._last_model.should_save()

    def leave_after(self, error: BaseException) -> None:
        """Prepare for `close` after an error of the script; under `survive` the others outlive a host's own trouble."""
        leave_on_trouble(self.world, error, [wrapped.driver for wrapped in self._list_wrapped()])
        self.world.leave_node(graceful=False)  # now, or the node's other ranks would fail in their groups

    def leave_last_model(self) -> None:
        """After `close`, keep the job's model from being lost if the rank that was to save it is gone."""
        self._last_model.rescue()

    def close(self) -> None:
        """End all runs of this process and close their links."""
        self.counts.stop()
        for wrapped in self._list_wrapped():
            self._last_model.weights = wrapped.close("decentral.shutdown() was called")
        self._wrapped.clear()
        for neighbors in self._neighbors:
            neighbors.close()
        self._close_abandoned()


def read_optimizer(given: Optimizer | Sequence[Optimizer]) -> Optimizer:
    """Return the user's own optimizer, as one; an argument of another type is left to the checks."""
    if isinstance(given, list | tuple) and given and all(isinstance(each, Optimizer) for each in given):
        return read_optimizer(given[0]) if len(given) == 1 else JointOptimizer([*map(read_optimizer, given)])
    return given.inner if isinstance(given, GossipOptimizer) and given.has_ended else cast("Optimizer", given)


def _digest(*parts: object) -> int:
    return int.from_bytes(sha256(repr(parts).encode()).digest()[:8], "little")
