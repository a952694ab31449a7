"""The session: this process's connection to the other ranks, and the models that it has wrapped.

`decentral.init` creates the session, and the public functions of `api.py` call its methods in the script's thread.
Begin with `Session.wrap`, which puts the parts of a wrapped model together. Each wrapped model has a run number, which
is the same on all ranks and keeps its links and its barriers apart from those of other models.
"""

import gc
import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from hashlib import sha256
from itertools import count
from numbers import Integral
from typing import TYPE_CHECKING, cast
from weakref import WeakSet, finalize, ref

import torch
from torch import nn
from torch.optim import Optimizer

from decentral.errors import ConfigError, find_stack_level
from decentral.integrations.loop.arguments.data_parallel import check_not_data_parallel
from decentral.integrations.loop.arguments.plans import Plan, Planner
from decentral.integrations.loop.arguments.rank_agreement import (
    check_own_device,
    compare_arguments,
    compare_within_node,
    gather_sample_counts,
)
from decentral.integrations.loop.arguments.settings import PartSpec, SectionSpec, prefix_errors_with_key
from decentral.integrations.loop.data.epochs import EpochLoop
from decentral.integrations.loop.data.feed import Feed
from decentral.integrations.loop.ddp.ddp_replica import DDPReplica
from decentral.integrations.loop.ddp.node_gradients import NodeGradients
from decentral.integrations.loop.failure_policy import FailFast
from decentral.integrations.loop.measurement.step_log import StepLog
from decentral.integrations.loop.model.model_average import Buffers
from decentral.integrations.loop.model.weight_matching import fit_matching
from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.optimizers.inner_optimizers import JointOptimizer, list_nested_optimizers
from decentral.integrations.loop.steps.joining import Joined, join
from decentral.integrations.loop.steps.progress import ScriptProgress
from decentral.integrations.loop.watch.first_gradient import fingerprint
from decentral.integrations.loop.watch.lone_parameters import LoneParameters
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.interface.algorithm import Algorithm
from decentral.patches.fsdp_internals import separate_replicas
from decentral.patches.replaced_print import load_numba_despite_print
from decentral.primitives.weighted_sum import use_loops
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_consensus_step
from decentral.runtime.initial_model import broadcast_initial_model, broadcast_within_node
from decentral.runtime.launch.driver_building import build_driver
from decentral.runtime.launch.groups.node_group import NodeProcessGroups
from decentral.runtime.launch.process_settings import return_freed_memory
from decentral.runtime.launch.world import World
from decentral.runtime.momenta import read_momenta
from decentral.runtime.planning.consensus_step import ConsensusSteps
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.replica.joint_model import list_members
from decentral.runtime.replica.local_tensors import find_local_tensors
from decentral.runtime.replica.model_share import ModelShare
from decentral.runtime.replica.replica import Replica
from decentral.runtime.replica.sharded_model import check_shards
from decentral.runtime.replica.user_optimizer import UserOptimizer
from decentral.runtime.shards import is_sharded, reshard
from decentral.topology.node_labels import GraphOrTurns

if TYPE_CHECKING:
    from decentral.integrations.loop.neighbors import Neighbors
    from decentral.nn.weight_matching import WeightMatching
    from decentral.runtime.programs.network import Network


class Session:
    """Holds this rank's wrapped models and links, from `decentral.init` to `decentral.shutdown`.

    Args:
        world: this rank's place in the job.
        epochs: yields the run number of each wrapped model, the same on all ranks; by default 0, 1, 2 and so on.
        log: times the steps of the first wrapped model, for `decentral compare`.

    Attributes:
        failures: says what the job does when a node fails.
        progress: tells the other ranks how far this rank is.
        node_groups: torch's process groups of the ranks of each node.
    """

    def __init__(self, world: World, epochs: Iterator[int] | None = None, log: StepLog | None = None) -> None:
        world = replace(world, has_one_end=True)
        self.world = world
        self._log = log
        self.has_wrapped = False
        self._run_numbers = count() if epochs is None else epochs
        # The run number of a `wrap` that refused its arguments. The next `wrap` reuses the number, since the other
        # ranks may have given valid arguments.
        self._unused_number: int | None = None
        self.failures = _choose_policy(world)
        self._wrapped: list[ref[WrappedModel]] = []
        self._neighbors: WeakSet[Neighbors] = WeakSet()
        self._abandoned: list[RankDriver] = []  # drivers of garbage-collected models; see `_close_abandoned`
        self.progress = ScriptProgress(self._peek_wrapped)
        self._planner = Planner(world, ConsensusSteps(world, log=log_consensus_step if world.speaks_for_job else None))
        self.node_groups = NodeProcessGroups(world)

    def wrap(
        self,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer],
        *,
        algorithm: SectionSpec | type[Algorithm] = "dsgd",
        topology: SectionSpec | GraphOrTurns = "ring",
        compression: PartSpec | None = None,
        buffers: Buffers = "auto",
        synchronize: bool = True,
        seed: int = 0,
        samples: int | None = None,
        rate_factor: float = 1.0,
        weight_matching: "WeightMatching | None" = None,
    ) -> tuple[nn.Module, GossipOptimizer]:
        """Wrap a model and its optimizer; see `decentral.wrap`. `rate_factor` multiplies all learning rates.

        The method checks and plans on this rank, compares the plan with the other ranks, connects to the neighbors,
        copies the initial model, and builds the replica, its watcher, and the optimizer that the script steps.
        """
        load_numba_despite_print()
        optimizer = read_optimizer(optimizer)
        self._check_arguments(model, optimizer, buffers, samples)
        self.failures.check_wrap()
        reshard(model)
        replicated = []
        if self.world.ranks.size > 1 and any(map(is_sharded, model.parameters())):
            replicated = check_shards(model, self.world.node_ranks, survives=self.world.transport.survive)
        else:
            check_not_data_parallel(model, optimizer)
        siblings = self._end_earlier_stage(model, optimizer)
        local = UserOptimizer(optimizer, FlatModel(model, optimizer, find_local_tensors(model, optimizer)), rate_factor)
        if self._unused_number is None:
            self._unused_number = next(self._run_numbers)
        run_number = self._unused_number
        plan = self._planner.plan(algorithm, compression, topology, local.model, local, synchronize, seed, run_number)
        flat = plan.flat
        if (matching := fit_matching(weight_matching, flat)) is not None:
            plan.match_weights(matching)
        graph = plan.node_plan.topology
        layout = [tuple(block) for block in flat.layout]
        graph_fingerprint = None if graph is None else graph.fingerprint
        digest = _digest(plan.description, graph_fingerprint, layout, flat.dtype, buffers, seed)
        self._unused_number = None
        with prefix_errors_with_key():
            world = self.world.with_device(flat.x.device)
        check_own_device(world, run_number, flat.x.device)
        arguments = {"synchronize": str(synchronize), "samples": "None" if samples is None else "a number"}
        compare_within_node(world, model, type(plan.options).__name__, flat.local_tensors.names)
        compare_arguments(world, run_number, digest, plan.description, model, optimizer, arguments)
        if flat.x.is_cpu:
            use_loops(flat.x.dtype)
        driver = plan.node_plan.connect(
            world, flat.x, flat.layout, experiment_digest=digest, run_index=run_number, sent_dtype=flat.dtype
        )
        try:
            self._close_abandoned()
            # The parameters that the model's other wrapped optimizers train must not be overwritten.
            part = nn.ParameterList(flat.parameters) if siblings else model
            self._copy_first_model(driver, flat, optimizer, part, synchronize)
            sample_counts = gather_sample_counts(world, driver, run_number, samples)
            replica = plan.build_replica(self.world, driver, run_number, sample_counts)
            watcher = self._build_watcher(world, replica, plan, run_number)
            loop = self.failures.build_loop(watcher, None if graph is None else graph.graph, self._list_watchers)
            feed = Feed(world, driver.coordination, replica.node, watcher.receipts, has_own_pace=replica.has_own_pace)
            gossip_optimizer = GossipOptimizer(optimizer, watcher, loop, EpochLoop(world, watcher, loop, feed))
            self.failures.share_state(replica)
            lone = siblings[0].lone if siblings else LoneParameters(model, world)
            wrapped = WrappedModel(world, watcher, gossip_optimizer, plan, buffers, run_number, lone, matching)
        except BaseException:
            driver.close()
            raise
        wrapped.at_close += [undo for module in replicated for undo in separate_replicas(module)]
        lone.add_exchanged(flat.parameters)
        lone.add_local(flat.local_tensors.names)
        self._wrapped.append(ref(wrapped))
        self.failures.add_model(wrapped)
        return_freed_memory()  # of the compiler, and of the parameters before they moved into one vector
        finalize(wrapped, self._abandoned.append, driver).atexit = False
        driver.coordination.reporter.read_progress = partial(self.progress.read, run_number)
        return model, wrapped.optimizer

    def _build_watcher(self, world: World, replica: Replica, plan: Plan, run_number: int) -> Watcher:
        """Return the watcher of a replica, with DDP among the ranks that average gradients; all ranks call this."""
        if isinstance(replica, DDPReplica) and replica.has_one_model:
            watcher: Watcher = self.failures.ddp_watcher(self.world, replica, run_number, self.progress.send_if_awaited)
        else:
            graph = plan.node_plan.topology
            watcher = Watcher(world, replica, () if graph is None else graph.neighbors(world.rank))
            replica.node.register_wait_hook(self.progress.send_if_awaited)
        if world.ranks.size > 1 and not replica.model.is_sharded and not replica.has_one_model:
            replica.local.ranks = world.ranks
            group = self.node_groups.ensure_group(world.node_ranks)
            watcher.gradients = NodeGradients(watcher, world, group, run_number)
        replica.local.warns_of_collectives = world.speaks_for_job and world.size > 1 and not replica.is_plain
        watcher.log = self._log
        self._log = None
        self.has_wrapped = True
        if watcher.log is not None:
            momenta = read_momenta(plan.node_plan.algorithm, plan.local.example)
            watcher.log.describe(plan.description, lambda: replica.transports, max(momenta))
        return watcher

    def link_neighbors(self, network: "Network", device: torch.device) -> "Neighbors":
        """Connect this rank to its neighbors in `network`, for tensors on `device`; see `decentral.neighbors`."""
        self.failures.check_neighbors()
        number = next(self._run_numbers)
        graph = network.topology
        digest = _digest(graph.fingerprint, network.compression.model_dump(), network.seed)
        if self.world.broadcast_text(f"neighbors/{number}", str(digest)) != str(digest):
            raise ConfigError(
                f"node {self.world.rank} has a different topology, compression or seed than node 0; every rank must "
                "call decentral.neighbors with the same arguments"
            )
        with prefix_errors_with_key():
            driver = build_driver(self.world.with_device(device), graph, digest, number)
        self._close_abandoned()
        from decentral.integrations.loop.neighbors import Neighbors
        from decentral.runtime.programs.peer import ProgramPeer

        neighbors = Neighbors(ProgramPeer(network, self.world.rank), driver, driver.coordination.explain_loss)
        self._neighbors.add(neighbors)
        finalize(neighbors, self._abandoned.append, driver).atexit = False
        return neighbors

    def _close_abandoned(self) -> None:
        """Close the links of wrapped models and of `Neighbors` that the script no longer refers to.

        A hyperparameter search, which wraps a model for each trial, would otherwise run out of file descriptors. A
        model and its hooks refer to each other, so only the garbage collector can tell that nobody uses them.

        Call this once all ranks have met for the next run. Before that, a slower rank may still use the old links.
        """
        if len(self._list_wrapped()) > 1:
            self._collect_dropped()
        while self._abandoned:
            self._abandoned.pop().close(graceful=False)  # neighbors may still have their models

    def _collect_dropped(self) -> None:
        """Run the garbage collector, while the threads that answer messages do not keep their models alive."""
        with ExitStack() as loans:
            for wrapped in self._list_wrapped():
                wrapped.loan = loans.enter_context(wrapped.driver.lend_responder())
            del wrapped
            gc.collect()

    def _list_watchers(self) -> dict[int, Watcher]:
        """Return the watcher of each model that still exists, by run number."""
        return {wrapped.run_number: wrapped.watcher for wrapped in self._peek_wrapped()}

    def _peek_wrapped(self) -> list[WrappedModel]:
        """Return the wrapped models that still exist, and change nothing, so that any thread may call this."""
        return [wrapped for reference in self._wrapped if (wrapped := reference()) is not None]

    def _list_wrapped(self) -> list[WrappedModel]:
        """Return the wrapped models that still exist."""
        self._wrapped = [reference for reference in self._wrapped if reference() is not None]
        return self._peek_wrapped()

    def _copy_first_model(
        self, driver: RankDriver, flat: FlatModel, optimizer: Optimizer, part: nn.Module, synchronize: bool
    ) -> None:
        """Give the ranks the same initial values of `part`, which is the module or its trained parameters.

        With `synchronize`, each node gets the values of node 0, unless it rejoins a running job. If the ranks of
        a node each hold the whole model, they get the values of the node's first rank. Warn if node 0's values replace
        a model that this rank had already trained.
        """
        world = self.world
        is_from_node_0 = synchronize and world.size > 1 and not world.returns
        has_copies = world.ranks.size > 1 and not flat.is_sharded
        if isinstance(flat, ModelShare) and flat.is_sharded:  # FSDP does not make the copies of a shard equal
            flat.share.mark_changed()
        if not (is_from_node_0 or has_copies):
            return
        ignored = flat.local_tensors.names
        before = fingerprint(flat.x) if optimizer.state and is_from_node_0 else None
        if is_from_node_0 and (world.ranks.is_first or not has_copies):
            broadcast_initial_model(driver, part, patience_s=world.transport.connect_timeout_s, ignored=ignored)
        if has_copies:
            broadcast_within_node(world.ranks, part, ignored)
        flat.read_parameters()
        if before is not None and before != fingerprint(flat.x):
            warnings.warn(
                f"node {self.world.rank} had already trained its model, but starts from node 0's model; load "
                "checkpoints after decentral.wrap, or pass synchronize=False",
                stacklevel=find_stack_level(),
            )

    def _check_arguments(self, model: nn.Module, optimizer: Optimizer, buffers: str, samples: int | None) -> None:
        """Raise ConfigError for the mistakes in the arguments of `wrap` that show without a plan."""
        if not isinstance(model, nn.Module) or not isinstance(optimizer, Optimizer):
            found = f"{type(model).__name__}, {type(optimizer).__name__}"
            raise ConfigError(f"found decentral.wrap({found}, ...); required: a torch.nn.Module, then its optimizer")
        if samples is not None and (not isinstance(samples, Integral) or samples < 1):
            raise ConfigError(f"found samples={samples!r}; required: how many training samples this node has")
        if buffers not in ("auto", "local", "average"):
            raise ConfigError(f"found buffers {buffers!r}; required: 'auto', 'local' or 'average'")
        if isinstance(optimizer, GossipOptimizer):
            raise ConfigError("this optimizer is wrapped already; call decentral.unwrap(model) before a second stage")

    def _end_earlier_stage(self, model: nn.Module, optimizer: Optimizer) -> list[WrappedModel]:
        """Unwrap `model` if it is wrapped already and the new optimizer trains some of the same parameters.

        Returns:
            The earlier wraps of the model that go on beside the new one, because they train other parameters.

        Raises:
            ConfigError: the model shares parameters with another module that is wrapped.
        """
        earlier = self._search_wrapped(model)
        parameter_ids = {id(parameter) for parameter in model.parameters()}
        others = [wrapped for wrapped in self._list_wrapped() if wrapped not in earlier]
        other_parameters = (parameter for wrapped in others for parameter in wrapped.model.module.parameters())
        if any(id(parameter) in parameter_ids for parameter in other_parameters):
            raise ConfigError("a submodule or a parent module of this model is wrapped already; wrap the whole model")
        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        if not any(wrapped.model.count_trained(parameters) for wrapped in earlier):
            return earlier
        self.unwrap(model)
        return []

    def unwrap(self, model: nn.Module, *, average: bool = True) -> None:
        """End the rounds of all wrapped optimizers of `model`; see `decentral.unwrap`."""
        wraps = self.find_all_wrapped(model)
        for wrapped in wraps:
            wrapped.optimizer.loop.check_outside("decentral.unwrap")
            if average or wrapped.replica.is_suspended:
                wrapped.keep_average()
        for wrapped in wraps:
            self._wrapped = [reference for reference in self._wrapped if reference() is not wrapped]
            why = (
                "the model was unwrapped, or wrapped with another optimizer; step the optimizer that `wrap` returned "
                "last"
            )
            self.failures.close_model(wrapped, why)
            wrapped.release()

    def find_wrapped(self, model_or_optimizer: object) -> WrappedModel:
        """Return the `WrappedModel` of an optimizer, or the first of a module; raise ConfigError if there is none."""
        return self.find_all_wrapped(model_or_optimizer)[0]

    def find_all_wrapped(self, model_or_optimizer: object) -> list[WrappedModel]:
        """Return the `WrappedModel` of an optimizer, or those of a module, which has one for each wrapped optimizer.

        Raises:
            ConfigError: the argument is not wrapped.
        """
        wraps = self._search_wrapped(model_or_optimizer)
        if not wraps:
            kind = type(model_or_optimizer).__name__
            raise ConfigError(f"this {kind} is not one that decentral.wrap returned in this session")
        return wraps

    def is_wrapped(self, model: nn.Module) -> bool:
        """Return whether `wrap` has returned this model."""
        return bool(self._search_wrapped(model))

    def exchanges_part_of(self, model: nn.Module) -> bool:
        """Return whether a wrapped optimizer trains any parameter of this module."""
        return any(wrapped.model.count_trained(model.parameters()) for wrapped in self._list_wrapped())

    def _search_wrapped(self, wanted: object) -> list[WrappedModel]:
        """Return the wrapped models whose module or optimizer is `wanted`, or is held by `wanted`."""
        # The modules within those of torch.compile, of Opacus and of Lightning's Fabric.
        inner = [getattr(wanted, name, None) for name in ("_orig_mod", "_module", "_original_module")]
        ids = {*map(id, (wanted, *inner, *list_nested_optimizers(wanted)))}
        return [
            wrapped
            for wrapped in self._list_wrapped()
            if not ids.isdisjoint(map(id, (wrapped.optimizer, *list_members(wrapped.model.module))))
        ]

    def join(self, models: Sequence[nn.Module]) -> Joined:
        """Take part in the rounds of `models` until all ranks have finished; see `decentral.finish_steps`."""
        if not models:
            raise ConfigError(
                "found decentral.finish_steps() without a model; pass the models that the loop has trained"
            )
        wraps = [wrapped for model in models for wrapped in self.find_all_wrapped(model)]
        join(wraps)
        return Joined(wraps)

    def should_save(self) -> bool:
        """Return whether this rank is to save the job's model; see `decentral.should_save`."""
        return self.failures.should_save()

    def leave_after(self, error: BaseException) -> None:
        """Leave the job after the script has raised `error`. Call this method before `close`.

        Under `survive`, the other nodes go on if the error is a problem of this host alone.
        """
        self.failures.see_error(error, self._list_wrapped())
        self.world.leave_node(graceful=False)  # now, or the node's other ranks would fail in their groups

    def close(self) -> None:
        """End the rounds of all wrapped models, and close their links and those of `decentral.neighbors`."""
        for wrapped in self._list_wrapped():
            self.failures.see_end(wrapped)
            self.failures.close_model(wrapped, "decentral.shutdown() was called")
        self._wrapped.clear()
        for neighbors in self._neighbors:
            neighbors.close()
        self._close_abandoned()


def _choose_policy(world: World) -> FailFast:
    if not world.transport.survive:
        return FailFast(world)
    from decentral.integrations.loop.survival.policy import Survival

    return Survival(world)


def read_optimizer(given: Optimizer | Sequence[Optimizer]) -> Optimizer:
    """Return the argument `optimizer` of `wrap` as a single optimizer.

    A list of optimizers becomes a `JointOptimizer`. A `GossipOptimizer` whose rounds have ended is replaced by the
    user's optimizer within it. Any other value is returned as it is, and `Session.wrap` checks its type.
    """
    if isinstance(given, list | tuple) and given and all(isinstance(item, Optimizer) for item in given):
        return read_optimizer(given[0]) if len(given) == 1 else JointOptimizer([*map(read_optimizer, given)])
    if isinstance(given, GossipOptimizer) and given.has_ended:
        return given.inner
    return cast("Optimizer", given)


def _digest(*parts: object) -> int:
    """Return a 64-bit hash of the `repr` of the parts, by which ranks compare their settings."""
    return int.from_bytes(sha256(repr(parts).encode()).digest()[:8], "little")
