"""How the rounds of a wrapped model are made: by an algorithm over a graph, or as in an ordinary PyTorch loop."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

import networkx as nx

from decentral.algorithms.gossip.matched_averaging import add_matching
from decentral.compression import Space
from decentral.errors import ConfigError
from decentral.integrations.loop.first_gradient import FirstGradientCheck
from decentral.integrations.loop.flat_model import FlatModel
from decentral.integrations.loop.method_description import describe_algorithm
from decentral.integrations.loop.needed_samples import refuse_samples
from decentral.integrations.loop.plain_rounds import PlainRounds
from decentral.integrations.loop.round_progress import RoundProgress
from decentral.integrations.loop.rounds import RoundRunner
from decentral.integrations.loop.settings import (
    PlainMethod,
    SectionSpec,
    prefix_errors_with_key,
    resolve_algorithm,
    resolve_plain_method,
    resolve_topology,
)
from decentral.integrations.loop.sharded_model import NormOverParts
from decentral.integrations.loop.trials import run_trials
from decentral.integrations.loop.user_optimizer import UserOptimizer
from decentral.interface.algorithm import Algorithm
from decentral.nn.weight_matching import WeightMatching
from decentral.runtime.ddp.ddp_node import DDPNode, PlainStep
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.node_group import build_sum_over_ranks
from decentral.runtime.launch.step_counts import StepCounts
from decentral.runtime.launch.world import World
from decentral.runtime.node import Node
from decentral.runtime.planning.consensus_step import ConsensusSteps
from decentral.runtime.planning.method_loading import (
    report_equal_weighting,
)
from decentral.runtime.planning.node_plan import MethodKeys, NodePlan, plan_node


@dataclass(frozen=True)
class RoundContext:
    """What the rounds of one model need of the job.

    Args:
        number: of the model among those that the job has wrapped.
        samples: number of training samples by node, or 1 for each.
    """

    world: World
    driver: RankDriver
    counts: StepCounts
    number: int
    samples: Sequence[int]


class Plan(ABC):
    """A method that fits the model, before the ranks are linked for it.

    Attributes:
        description: of the algorithm and its topology.
        options: the algorithm or the section of `ddp` that is described; None for training without messages.
        node_plan: the bound algorithm and its graph, which builds the peer and the driver.
    """

    description: str
    options: object
    node_plan: NodePlan

    def match_weights(self, matching: WeightMatching) -> None:
        """Match models before the rounds average them; raise ConfigError if the method cannot."""
        self.description += f", {matching}"

    @abstractmethod
    def build_rounds(self, context: RoundContext) -> RoundProgress:
        """Return the rounds, none of which has begun."""


class PlainPlan(Plan):
    """An ordinary PyTorch loop, with DDP or without messages."""

    def __init__(self, method: PlainMethod, node_plan: NodePlan, flat: FlatModel, local: UserOptimizer) -> None:
        self._method, self.node_plan, self._flat, self._local = method, node_plan, flat, local
        self.description, self.options = str(method), method.options

    def build_rounds(self, context: RoundContext) -> PlainRounds:
        world, driver, flat = context.world, context.driver, self._flat
        context.counts.follow(context.number, driver.watch, range(world.size))
        peer = self.node_plan.build_peer(world.rank, flat.layout)
        node = DDPNode(PlainStep(local=self._local), flat.x, peer, driver, flat.parameters)
        rounds = PlainRounds(node, flat, self._local, context.counts)
        if self.options is not None:
            rounds.connect(self.options, world, driver.watch, context.number)
        return rounds


class GossipPlan(Plan):
    """An algorithm over a graph.

    Args:
        method: as the user gave it, before it is bound to the graph; saved states describe it.
    """

    def __init__(self, method: Algorithm, node_plan: NodePlan, flat: FlatModel, local: UserOptimizer) -> None:
        assert node_plan.algorithm is not None
        assert node_plan.topology is not None
        self._method, graph = node_plan.algorithm, node_plan.topology
        self.description = f"{describe_algorithm(method)} on {graph.name} of {graph.nodes}, {len(graph.edges)} edges"
        self.options, self.node_plan = method, node_plan
        self._graph, self._flat, self._local = graph, flat, local

    def match_weights(self, matching: WeightMatching) -> None:
        super().match_weights(matching)
        remedy = "give weight_matching to decentral.evaluate_averaged alone"
        self._method = add_matching(self._method, matching, type(self._method).__name__, remedy)
        self.node_plan = replace(self.node_plan, algorithm=self._method)

    def build_rounds(self, context: RoundContext) -> RoundRunner:
        world, samples = context.world, context.samples
        if world.rank == 0:
            report_equal_weighting(self._method, samples)
        neighbors = self._graph.neighbors(world.rank)
        weight = samples[world.rank] * len(samples) / sum(samples)
        peer = self.node_plan.build_peer(world.rank, self._flat.layout, weight)
        if (shared_by := world.ranks_per_node) > 1:
            first = world.rank * shared_by
            add_up = build_sum_over_ranks(range(first, first + shared_by))
            peer.compute_norm = NormOverParts(self._flat.parameters, self._flat.layout, shared_by, add_up)
        context.counts.follow(context.number, context.driver.watch, neighbors)
        explain_loss = partial(context.counts.explain_loss, number=context.number, neighbors=neighbors)
        first_gradient = FirstGradientCheck(world, context.number, neighbors)
        flat, local, counts = self._flat, self._local, context.counts
        with prefix_errors_with_key():
            node = Node(self._method, flat.x, peer, context.driver)
        return RoundRunner(node, flat, local, first_gradient, counts, explain_loss)


class Planner:
    """Makes plans for the models that this rank wraps."""

    def __init__(self, world: World, consensus_steps: ConsensusSteps) -> None:
        self._world, self._consensus_steps = world, consensus_steps

    def plan(
        self,
        algorithm: SectionSpec | type[Algorithm],
        compression: str | None,
        topology: SectionSpec | nx.Graph,
        flat: FlatModel,
        local: UserOptimizer,
        synchronize: bool,
        seed: int,
    ) -> Plan:
        """Resolve the arguments of `wrap`.

        Raises:
            ConfigError: they are invalid, or do not fit each other, the model or the optimizer.
        """
        nodes, transport = self._world.size, self._world.transport
        if (plain := resolve_plain_method(algorithm, compression)) is not None:
            self._check_plain(plain, synchronize)
            with prefix_errors_with_key():
                return PlainPlan(plain, plan_node(None, nodes, transport, MethodKeys(str(plain)), None), flat, local)
        flat.widen(nodes)
        method = resolve_algorithm(algorithm, local, compression)
        keys, space = MethodKeys(type(method).__name__), Space.of(flat.x, flat.layout)
        with prefix_errors_with_key():
            self._check_loop(method, synchronize)
            plan = plan_node(
                method,
                nodes,
                transport,
                keys,
                lambda vertices: resolve_topology(topology, vertices, method),
                seed=seed,
                warns=self._world.rank == 0,
            )
            plan.check_transport(transport, flat.x.device.type)
            plan = replace(plan, algorithm=self._consensus_steps.resolve(plan.algorithm, plan.mixed_graph, space))
            run_trials(plan, flat, local)
        return GossipPlan(self._consensus_steps.resolve(method, plan.mixed_graph, space), plan, flat, local)

    def _check_loop(self, method: Algorithm, synchronize: bool) -> None:
        """Raise ConfigError if a method needs what an experiment has, and the user's loop has not."""
        if method.liars:
            raise ConfigError(
                "found an attack, whose liars a training loop would count in its averaged model; leave it out, or "
                "run it from an experiment file",
                ("algorithm", "attack"),
            )
        if method.needs_samples:
            refuse_samples(method)
        if self._world.returns and not method.can_rejoin:
            raise ConfigError(
                f"node {self._world.rank} was started again, but nodes of {type(method).__name__} cannot rejoin; the "
                "others go on without it"
            )
        if method.needs_common_init and not synchronize and self._world.size > 1:
            raise ConfigError(
                f"found synchronize=False; {type(method).__name__} assumes that all first models are equal: leave "
                "synchronize at True, or take choco with start: zero",
                ("algorithm",),
            )
        if self._world.ranks_per_node > 1 and method.needs_whole_model:
            raise ConfigError(
                f"{type(method).__name__} with these options needs whole parameters, and this rank has parts; "
                "use another method or variant for models that are divided over ranks",
                ("algorithm",),
            )

    def _check_plain(self, method: PlainMethod, synchronize: bool) -> None:
        if method.name != "ddp":
            return
        if not synchronize:
            raise ConfigError("found synchronize=False; under ddp all nodes have one model: leave synchronize at True")
        if self._world.ranks_per_node > 1:
            raise ConfigError(
                "found algorithm 'ddp' for a model that FSDP divides over ranks; make the mesh of all ranks (HSDP), "
                "which averages their gradients, and do not wrap the model"
            )
