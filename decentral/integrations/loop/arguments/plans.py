"""Plans the rounds of a wrapped model: those of an algorithm over a graph, or of an ordinary PyTorch loop.

`Session.wrap` calls `Planner.plan` to resolve and check the user's arguments. It then connects the ranks, and calls
`Plan.build_replica`.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

import torch

from decentral.compression import Space
from decentral.errors import ConfigError
from decentral.integrations.loop.arguments.method_description import describe_algorithm
from decentral.integrations.loop.arguments.needed_samples import refuse_samples
from decentral.integrations.loop.arguments.settings import (
    PartSpec,
    PlainMethod,
    SectionSpec,
    prefix_errors_with_key,
    resolve_algorithm,
    resolve_plain_method,
    resolve_routes,
    resolve_topology,
)
from decentral.integrations.loop.arguments.trials import run_trials
from decentral.integrations.loop.ddp.ddp_replica import DDPReplica
from decentral.integrations.loop.optimizers.inner_optimizers import has_stepped
from decentral.interface.algorithm import Algorithm
from decentral.runtime.ddp.communication_building import build_communication
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World
from decentral.runtime.multirank.share import check_method_takes_shares
from decentral.runtime.planning.consensus_step import ConsensusSteps
from decentral.runtime.planning.method_loading import report_equal_weighting
from decentral.runtime.planning.node_plan import MethodKeys, NodePlan, plan_node
from decentral.runtime.planning.stream_plans import agree_on_plan
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.replica.model_share import ModelShare
from decentral.runtime.replica.replica import Replica
from decentral.runtime.replica.sharded_model import find_copies, refuse_copies
from decentral.runtime.replica.user_optimizer import UserOptimizer
from decentral.topology.auto.plan import Plan as StreamPlan
from decentral.topology.auto.request import Request
from decentral.topology.node_labels import GraphOrTurns

if TYPE_CHECKING:
    from decentral.nn.weight_matching import WeightMatching


@dataclass
class Plan(ABC):
    """A method that has been checked against the model and the optimizer, before the ranks are connected for it."""

    description: str  # of the algorithm and its topology
    options: object  # the described algorithm, or the options of `ddp`; None for training without messages
    node_plan: NodePlan  # the algorithm, bound to its graph; builds the peer and the driver
    flat: FlatModel  # the model, or the share of it, that this rank exchanges
    local: UserOptimizer

    def match_weights(self, matching: "WeightMatching") -> None:
        """Make the rounds match hidden units before they average models; raise ConfigError if the method cannot."""
        self.description += f", {matching}"

    @abstractmethod
    def build_replica(self, world: World, driver: RankDriver, number: int, samples: Sequence[int]) -> Replica:
        """Build the replica of this rank. No round has begun afterwards.

        Args:
            driver: the driver that is connected to this node's neighbors.
            number: the run number of the model, which counts the models that the job has wrapped.
            samples: each node's number of training samples, or 1 for each node.
        """


class PlainPlan(Plan):
    """The plan of an ordinary PyTorch loop, with DDP or without messages."""

    def build_replica(self, world: World, driver: RankDriver, number: int, _: object) -> DDPReplica:
        method = self.node_plan.algorithm
        flat = self.flat
        communication = None
        if self.options is not None:
            communication = build_communication(
                method, self.options, flat.layout, flat.dtype, world, number, is_sharded=flat.is_sharded
            )
        return DDPReplica(method, self.local, self.node_plan.build_peer(world.rank, flat.layout), driver, communication)


class GossipPlan(Plan):
    """The plan of an algorithm that exchanges messages over a graph."""

    def match_weights(self, matching: "WeightMatching") -> None:
        super().match_weights(matching)
        method = self.node_plan.algorithm
        remedy = "pass weight_matching only to decentral.evaluate_averaged"
        from decentral.algorithms.gossip.matched_averaging import add_matching

        matched = add_matching(method, matching, type(method).__name__, remedy)
        self.node_plan = replace(self.node_plan, algorithm=matched)

    def build_replica(self, world: World, driver: RankDriver, _: int, samples: Sequence[int]) -> Replica:
        method = self.node_plan.algorithm
        if world.speaks_for_job:
            report_equal_weighting(method, samples)
        weight = samples[world.rank] * len(samples) / sum(samples)  # 1 for a node with the mean number
        peer = self.node_plan.build_peer(world.rank, self.flat.layout, weight)
        peer.has_trained = partial(has_stepped, self.local.example)
        with prefix_errors_with_key():
            return Replica(method, self.local, peer, driver)


class Planner:
    """Makes the plans for the models that this rank wraps; `consensus_steps` resolves `consensus_step: auto`."""

    def __init__(self, world: World, consensus_steps: ConsensusSteps) -> None:
        self._world = world
        self._consensus_steps = consensus_steps

    def plan(
        self,
        algorithm: SectionSpec | type[Algorithm],
        compression: PartSpec | None,
        topology: SectionSpec | GraphOrTurns,
        flat: FlatModel,
        local: UserOptimizer,
        synchronize: bool,
        seed: int,
        number: int,
    ) -> Plan:
        """Turn the arguments of `decentral.wrap` into a plan; `number` is the run number of the model.

        The call may widen `flat` to float32, and replace `local.model` by this rank's share of the model.

        Raises:
            ConfigError: the arguments are invalid, or do not fit each other, the model or the optimizer.
        """
        nodes = self._world.size
        transport = self._world.transport
        if (plain := resolve_plain_method(algorithm, compression)) is not None:
            self._check_plain(plain, flat, synchronize)
            return self._plan_plain(plain, topology, flat, local, seed)
        if flat.local_tensors.parameters and local.needs_closure:
            raise ConfigError(
                f"found {type(local.example).__name__} with parameters outside the model or ignored by DDP, which it "
                "cannot step apart from the others; give them an optimizer of their own"
            )
        flat.widen(nodes)
        method = resolve_algorithm(algorithm, local, compression)
        keys = MethodKeys(type(method).__name__)
        with prefix_errors_with_key():
            self._check_loop(method, synchronize)
            flat = self._take_share(flat, method)
            local.model = flat
            space = Space.of(flat.x, flat.layout)
            agree = partial(self._agree_on_plan, number, flat.x.device)
            plan = plan_node(
                method,
                nodes,
                transport,
                keys,
                lambda vertices: resolve_topology(topology, vertices, method, agree, seed),
                seed=seed,
                warns=self._world.speaks_for_job,
            )
            plan.check_transport(transport)
            plan = replace(plan, algorithm=self._consensus_steps.resolve(plan.algorithm, plan.mixed_graph, space))
            run_trials(plan, flat, local)
        # Saved states describe the method as the user gave it, before it is bound to the graph.
        method = self._consensus_steps.resolve(method, plan.mixed_graph, space)
        graph = plan.topology
        assert graph is not None
        description = f"{describe_algorithm(method)} on {graph.name} of {graph.nodes}, {len(graph.edges)} edges"
        if graph.plan is not None:  # name a plan of streams by its content: from a file, it fits the same states
            description = f"{describe_algorithm(method)} on the plan {graph.plan.fingerprint:08x} of {graph.nodes}"
        return GossipPlan(description, method, plan, flat, local)

    def _plan_plain(
        self, plain: PlainMethod, topology: SectionSpec | GraphOrTurns, flat: FlatModel, local: UserOptimizer, seed: int
    ) -> PlainPlan:
        world = self._world
        description = str(plain)
        with prefix_errors_with_key():
            method = plain.build(local)
        if method.sums_along_trees:
            routes = resolve_routes(topology, world.size, seed)
            method = method.for_routes(routes)
            description += f" on {routes.describe()}"
        with prefix_errors_with_key():
            plan = plan_node(method, world.size, world.transport, MethodKeys(plain.name), None)
        return PlainPlan(description, plain.options, plan, flat, local)

    def _take_share(self, flat: FlatModel, method: Algorithm) -> FlatModel:
        """Return the part of the model that this rank exchanges; raise ConfigError if the method needs all."""
        world = self._world
        if world.ranks.size == 1:
            return flat
        check_method_takes_shares(method)
        # Why copies of the same numbers could drift apart within the node, if each rank exchanged its own copy.
        drift_reason = ""
        if method.is_asynchronous:
            drift_reason = f"{type(method).__name__} is asynchronous"
        elif world.transport.survive:
            drift_reason = "nodes may fail"
        copies = find_copies(flat.parameters, world.node_ranks)
        if copies is None:
            if drift_reason:
                refuse_copies(flat.parameters, flat.layout, world.ranks.size, drift_reason)
            return flat
        # Copies of a shard that cannot drift are each exchanged whole, as in the states that release 0.2 has saved.
        is_divided = len(copies) > 1 and (bool(drift_reason) or not flat.is_sharded)
        return ModelShare(flat, world.ranks.select(copies)) if is_divided else flat

    def _agree_on_plan(self, number: int, device: torch.device, request: Request) -> StreamPlan:
        """Return the plan of streams for the topology `auto`, the same on all ranks."""
        if request.nodes != self._world.size:  # a plan among groups of nodes, whose links are not probed
            return request.plan()
        return agree_on_plan(replace(self._world, compute_device=device), f"plan/{number}", request)

    def _check_loop(self, method: Algorithm, synchronize: bool) -> None:
        """Raise ConfigError if the method does not suit a user's loop, `synchronize`, or a restarted rank."""
        if method.liars:
            raise ConfigError(
                "found an attack, but a training loop would include the Byzantine nodes in its averaged model; remove "
                "the attack, or run it from an experiment file",
                ("algorithm", "attack"),
            )
        if method.needs_samples:
            refuse_samples(method)
        if self._world.returns and not method.can_rejoin:
            raise ConfigError(
                f"node {self._world.rank} was restarted, but nodes of {type(method).__name__} cannot rejoin; the "
                "others continue without it"
            )
        if method.needs_common_init and not synchronize and self._world.size > 1:
            raise ConfigError(
                f"found synchronize=False; {type(method).__name__} assumes that all initial models are equal: keep "
                "synchronize=True, or use choco with start: zero",
                ("algorithm",),
            )

    def _check_plain(self, method: PlainMethod, flat: FlatModel, synchronize: bool) -> None:
        """Raise ConfigError if DDP is combined with `synchronize=False`, or `ddp` with a model that FSDP divides."""
        if method.options is not None and not synchronize:
            raise ConfigError(
                f"found synchronize=False; under {method.name} all nodes have one model: keep synchronize=True"
            )
        if method.name == "ddp" and flat.is_sharded:
            raise ConfigError(
                "found algorithm 'ddp' for a model that FSDP shards over ranks; use tree-allreduce, or do not wrap the "
                "model and build its mesh from all ranks (HSDP), which averages their gradients"
            )
