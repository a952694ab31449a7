"""How the rounds of a wrapped model are made: by an algorithm over a graph, or as in an ordinary PyTorch loop."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import networkx as nx

from decentral.algorithms.gossip.matched_averaging import add_matching
from decentral.compression import Space
from decentral.drivers.rank import RankDriver
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Peer
from decentral.launch.node_group import build_sum_over_ranks
from decentral.launch.step_counts import StepCounts
from decentral.launch.world import World
from decentral.nn.weight_matching import WeightMatching
from decentral.topology.topology import Topology
from decentral.training.consensus_step import ConsensusSteps
from decentral.training.method_loading import (
    bind_to_graph,
    build_node_topology,
    check_optimizer,
    count_vertices,
    report_equal_weighting,
)
from decentral.wrapping.first_gradient import FirstGradientCheck
from decentral.wrapping.flat_model import FlatModel
from decentral.wrapping.method_description import describe_algorithm
from decentral.wrapping.needed_samples import refuse_samples
from decentral.wrapping.plain_rounds import PlainRounds
from decentral.wrapping.round_progress import RoundProgress
from decentral.wrapping.rounds import RoundRunner
from decentral.wrapping.settings import (
    PlainMethod,
    SectionSpec,
    prefix_errors_with_key,
    resolve_algorithm,
    resolve_plain_method,
    resolve_topology,
)
from decentral.wrapping.sharded_model import NormOverParts
from decentral.wrapping.trials import run_trials
from decentral.wrapping.user_optimizer import UserOptimizer


@dataclass(frozen=True)
class RoundContext:
    """What the rounds of one model need of the job.

    Args:
        number: of the model among those that the job has wrapped.
        samples: number of training samples by node, or 1 for each.
        seed: of the algorithm's random numbers.
    """

    world: World
    driver: RankDriver
    counts: StepCounts
    number: int
    samples: Sequence[int]
    seed: int


class Plan(ABC):
    """A method that fits the model, before the ranks are linked for it.

    Attributes:
        description: of the algorithm and its topology.
        options: the algorithm or the section of `ddp` that is described; None for training without messages.
        graph: None if nodes have no neighbors.
    """

    description: str
    options: object
    graph: Topology | None

    def match_weights(self, matching: WeightMatching) -> None:
        """Match models before the rounds average them; raise ConfigError if the method cannot."""
        self.description += f", {matching}"

    @abstractmethod
    def build_rounds(self, context: RoundContext) -> RoundProgress:
        """Return the rounds, none of which has begun."""


class PlainPlan(Plan):
    """An ordinary PyTorch loop, with DDP or without messages."""

    graph = None

    def __init__(self, method: PlainMethod, flat: FlatModel, local: UserOptimizer) -> None:
        self._method, self._flat, self._local = method, flat, local
        self.description, self.options = str(method), method.options

    def build_rounds(self, context: RoundContext) -> PlainRounds:
        options, world, driver = self._method.options, context.world, context.driver
        context.counts.follow(context.number, driver.watch, range(world.size))
        return PlainRounds(options, world, driver, self._flat, self._local, context.counts, context.number)


class GossipPlan(Plan):
    """An algorithm and its graph, adapted to each other."""

    graph: Topology

    def __init__(self, method: Algorithm, graph: Topology, flat: FlatModel, local: UserOptimizer) -> None:
        self.description = f"{describe_algorithm(method)} on {graph.name} of {graph.nodes}, {len(graph.edges)} edges"
        self.options = method
        with prefix_errors_with_key():
            self._method = bind_to_graph(method, graph, ("algorithm",)) or method
            run_trials(self._method, graph, flat, local, rate=local.first_rate)
        self.graph, self._flat, self._local = graph, flat, local

    def match_weights(self, matching: WeightMatching) -> None:
        super().match_weights(matching)
        remedy = "give weight_matching to decentral.evaluate_averaged alone"
        self._method = add_matching(self._method, matching, type(self._method).__name__, remedy)

    def build_rounds(self, context: RoundContext) -> RoundRunner:
        world, samples, graph = context.world, context.samples, self.graph
        if world.rank == 0:
            report_equal_weighting(self._method, samples)
        neighbors = graph.neighbors(world.rank)
        rows, static = partial(graph.row, world.rank), graph.schedule.period == 1
        weight = samples[world.rank] * len(samples) / sum(samples)
        peer = Peer(world.rank, world.size, rows, self._flat.layout, context.seed, static=static, samples=weight)
        if (shared_by := world.ranks_per_node) > 1:
            first = world.rank * shared_by
            add_up = build_sum_over_ranks(range(first, first + shared_by))
            peer.compute_norm = NormOverParts(self._flat.parameters, self._flat.layout, shared_by, add_up)
        context.counts.follow(context.number, context.driver.watch, neighbors)
        explain_loss = partial(context.counts.explain_loss, number=context.number, neighbors=neighbors)
        first_gradient = FirstGradientCheck(world, context.number, neighbors)
        flat, local, counts = self._flat, self._local, context.counts
        with prefix_errors_with_key():
            return RoundRunner(self._method, context.driver, peer, flat, local, first_gradient, counts, explain_loss)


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
    ) -> Plan:
        """Resolve the arguments of `wrap`.

        Raises:
            ConfigError: they are invalid, or do not fit each other, the model or the optimizer.
        """
        if (plain := resolve_plain_method(algorithm, compression)) is not None:
            self._check_plain(plain, synchronize)
            return PlainPlan(plain, flat, local)
        flat.widen(self._world.size)
        method = resolve_algorithm(algorithm, local, compression)
        with prefix_errors_with_key():
            vertices = count_vertices(method, self._world.size, ("algorithm",))
            check_optimizer(method, local, type(method).__name__, ("optimizer",))
            if method.liars:
                raise ConfigError(
                    "found an attack, whose liars a training loop would count in its averaged model; leave it out, or "
                    "run it from an experiment file",
                    ("algorithm", "attack"),
                )
            if method.needs_samples:
                refuse_samples(method)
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
        vertex_graph = resolve_topology(topology, vertices, method)
        with prefix_errors_with_key():
            graph = build_node_topology(method, vertex_graph, ("topology",), warns=self._world.rank == 0)
            method = self._consensus_steps.resolve(method, graph, Space.of(flat.x, flat.layout))
        return GossipPlan(method, graph, flat, local)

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
