"""Prepares a method of an experiment to run at one seed.

`prepare` builds the task, the graph, the local optimizer and the algorithm, and returns them as a `PreparedRun`.
Commands call it before they train or predict, so that errors in the experiment are found before a run begins.

A *method* is one entry of the experiment, with its sections for algorithm, optimizer and graph. Its *algorithm* is the
object that takes the steps. The *task* is the data, its split among the nodes, and the initial model.
"""

import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.algorithms.centralized.tree_allreduce import TreeAllReduce
from decentral.algorithms.hub.hub_method import HUB
from decentral.compression import Space
from decentral.config import Experiment, OwnCode, Transport
from decentral.config.resolved_methods import ResolvedMethod, has_survival, resolve_methods
from decentral.config.section import list_own_parts
from decentral.data.dataset import Data
from decentral.errors import ConfigError, Notice
from decentral.experiment.loops.loop import TrainingSchedule
from decentral.experiment.preparation.fewer_nodes import keep_first_nodes
from decentral.experiment.preparation.gradient_times import complete_clock
from decentral.experiment.preparation.local_settings.schedule_file import read_schedule_file
from decentral.experiment.preparation.local_settings.setup import build_local_optimizer, set_up_local_training
from decentral.experiment.preparation.node_ranks import check_node_ranks
from decentral.experiment.preparation.participation import adapt_method, add_participation, build_server_graph
from decentral.experiment.preparation.private_setup import select_diagnostics, set_up_privacy
from decentral.experiment.preparation.refusal_search import RefusalSearch
from decentral.experiment.preparation.separate_models import check_models, has_averaged_model
from decentral.experiment.preparation.simulator_setup import build_virtual_time
from decentral.experiment.preparation.sites import check_samples_stay
from decentral.experiment.preparation.stragglers import build_straggler
from decentral.experiment.preparation.stream_plans import choose_trees, find_plan, find_routes
from decentral.experiment.preparation.tree_bits import choose_simulated_bits
from decentral.experiment.results.comparison import Evaluation, SeedResult
from decentral.experiment.results.summary import summarize_run
from decentral.experiment.tasks.objective import flat_parameters
from decentral.experiment.tasks.task import Task, build_task
from decentral.interface.algorithm import Algorithm, RunData
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import Peer
from decentral.runtime.ddp.communication_building import build_communication
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.launch.world import World
from decentral.runtime.planning.consensus_step import ConsensusSteps
from decentral.runtime.planning.method_loading import (
    build_algorithm,
    check_mixing_weights,
    is_user_algorithm,
    list_data_differences,
    report_equal_weighting,
    warn_of_bias,
)
from decentral.runtime.planning.node_plan import MethodKeys, NodePlan, plan_node
from decentral.runtime.stragglers import Straggler
from decentral.topology import gallery
from decentral.topology.auto.request import AUTO
from decentral.topology.topology import Topology


@dataclass(frozen=True, eq=False)
class PreparedRun:
    """One method of an experiment at one seed, checked and ready to run. `prepare` builds it."""

    experiment: Experiment
    method: ResolvedMethod
    task: Task
    optimizer_factory: TorchOptimizerFactory
    topology: Topology | None  # the graph of the nodes; None for a centralized method without a server
    algorithm: Algorithm
    training_schedule: TrainingSchedule
    # The experiment's graph, if `topology` is derived from it: by expanding groups of nodes, or as D2's (I+W)/2.
    original_topology: Topology | None = None
    diagnostics: frozenset[str] = frozenset()  # names of what evaluations measure in addition
    notes: tuple[str, ...] = ()  # how the method differs from its paper, or changes the optimizer
    unsaveable: str | None = None  # the part of a user's method's state that no checkpoint can hold
    times_merge: bool = True  # whether a run with a target or a budget ends by timing a merge of its models

    @property
    def nodes(self) -> int:
        return self.experiment.nodes

    @property
    def survives(self) -> bool:
        """Whether the run goes on when nodes fail."""
        return self.experiment.transport.survive

    @property
    def experiment_topology(self) -> Topology | None:
        """The graph to draw and analyze, whose vertices are nodes or groups; None for a centralized method."""
        return None if self.method.algorithm.centralized else self.original_topology or self.topology

    @cached_property
    def plan(self) -> NodePlan:
        """The algorithm and its graph, without any data. The plan is the same on all nodes."""
        keys = _name_keys(self.method)
        seed = self.task.seed
        original = self.original_topology
        return NodePlan(self.algorithm, self.topology, self.nodes, keys, seed, self.survives, original, self.notes)

    @cached_property
    def training_task(self) -> Task:
        """The task that the nodes train on. If the hub computes no gradients, the other nodes get its samples."""
        return self.task.without_node(HUB) if self.algorithm.has_idle_hub else self.task

    @property
    def is_asynchronous(self) -> bool:
        """Whether nodes step at their own pace."""
        return self.plan.is_asynchronous

    @property
    def is_timed(self) -> bool:
        """Whether the run lasts for a time, and not for a number of rounds. Only asynchronous runs do."""
        return self.is_asynchronous and self.training_schedule.duration_s is not None

    @property
    def label(self) -> str:
        return self.method.label

    @property
    def is_ddp(self) -> bool:
        """Whether torch's DDP averages the gradients of real ranks, in place of an algorithm's messages."""
        return self.algorithm.uses_torch_ddp

    @property
    def run_name(self) -> str:
        """A name that tells this run from the runs of other methods and seeds."""
        return f"{self.label} seed {self.task.seed}"

    def report_rounds(self, on_round: Callable[[int], None]) -> "PreparedRun":
        """Return a copy of the run that calls `on_round(completed_rounds)` before each round.

        The run's existing callback is kept, and is called after `on_round`.
        """

        def begin(round: int) -> None:
            on_round(round)
            self.training_schedule.on_round(round)

        return replace(self, training_schedule=replace(self.training_schedule, on_round=begin))

    def with_optimizer(self, local: TorchOptimizerFactory) -> "PreparedRun":
        """Return a copy of the run that uses `local`, which must differ only in its learning rates."""
        algorithm = self.algorithm
        if isinstance(algorithm.local, TorchOptimizerFactory):
            algorithm = replace(algorithm, local=replace(algorithm.local, lr_factor=local.lr_factor))
        return replace(self, optimizer_factory=local, algorithm=algorithm)

    @property
    def consensus_step(self) -> float | None:
        """Consensus step gamma, given or found; None if the method has none."""
        return getattr(self.algorithm, "consensus_step", None)

    @property
    def steps_per_round(self) -> int | None:
        """The number of steps that all nodes together take in a round, as results record it.

        For DDP it is None, which results read as one step of each node.
        """
        if self.topology is not None and self.topology.participation is not None:
            return max(1, round(self.topology.participation.mean_count))
        return None if self.algorithm.needs_real_processes else self.algorithm.steps_per_round(self.nodes)

    def summarize(self, folder: str, rows: Sequence[Evaluation], failure: object = None) -> SeedResult:
        """Summarize the run from its evaluations.

        Args:
            folder: the run's folder, relative to the folder of the comparison.
            failure: what ended the run early, if anything did; its text is recorded.
        """
        target = self.experiment.target
        metric = self.experiment.metric
        reason = str(failure) if failure else None
        is_merged = self.experiment.target_model == "merged"
        return summarize_run(self.task.seed, folder, rows, target, reason, self.steps_per_round, metric, is_merged)

    def reaches_end(self, rows: Sequence[Evaluation]) -> bool:
        """Whether evaluations go on to the end of the run."""
        schedule = self.training_schedule
        if not rows:
            return False
        if self.is_timed and schedule.duration_s is not None:
            return rows[-1].seconds >= schedule.duration_s
        return rows[-1].round >= schedule.rounds

    def build_straggler(self, node: int) -> Straggler | None:
        """Build the straggler that slows down a real process's node; None if the node is not slowed down."""
        return build_straggler(self.experiment, node, self.task.seed)

    def build_peer(self, node: int) -> Peer:
        """Build the peer through which the algorithm accesses a node's data and neighbors."""
        peer = self.plan.build_peer(node, self.task.for_node(node).layout, self.training_task.relative_samples(node))
        peer.has_same_data = not _list_data_differences(self.experiment, self.task)
        return peer

    def build_communication(self, world: World, epoch: int) -> DDPCommunication:
        """Build how torch's DDP averages this rank's gradients in the run `epoch`, under `ddp` or `tree-allreduce`."""
        communication = build_communication(
            self.algorithm, self.method.algorithm, self.task.layout, self.task.dtype, world, epoch
        )
        communication.is_timed = True
        return communication

    def meta_vector(self, node: int | None = None) -> Tensor:
        """Return a flat parameter vector `(d,)` on the device `meta`, which stores no numbers.

        The vector has the size of the model of `node`, or by default of the largest model.
        """
        task = self.task if node is None else self.task.for_node(node)
        return torch.empty(task.parameter_count, dtype=task.dtype, device="meta")

    @property
    def busiest_node(self) -> int:
        """The first node with the most neighbors; node 0 if there is no graph."""
        topology = self.topology
        return max(range(self.nodes), key=lambda node: len(topology.neighbors(node))) if topology else 0

    @property
    def busiest_nodes(self) -> list[int]:
        """For each distinct model, the node with the most neighbors."""
        topology = self.topology
        groups = [group.nodes for group in self.task.groups] or [(self.busiest_node,)]
        return [max(nodes, key=lambda node: len(topology.neighbors(node)) if topology else 0) for nodes in groups]


def prepare(
    experiment: Experiment,
    method: ResolvedMethod,
    seed: int,
    shared: Task | None = None,
    steps: ConsensusSteps | None = None,
    data: Data | None = None,
) -> PreparedRun:
    """Build the task, the graph, the local optimizer and the algorithm of a method.

    Args:
        shared: the task of an earlier method at the same seed. It is reused, unless this method asks for another number
            of nodes.
        steps: remembers the consensus steps (the step sizes gamma of mixing) that this job has searched for, so that no
            search is repeated.
        data: the local data that this process has loaded; by default all samples are loaded.

    Raises:
        ConfigError: an error in the experiment, its files or the user's code.
        MissingEnvironmentError: a package is missing.
    """
    if shared and method.nodes is not None and len(shared.shards) != method.nodes:
        shared = None  # its samples are split among another number of nodes
    experiment, method, local, plan = plan_without_data(experiment, method, seed)
    algorithm = plan.algorithm
    topology = plan.topology
    schedule = TrainingSchedule(
        experiment.rounds, experiment.evaluate_every, experiment.duration_s, experiment.evaluate_every_s
    )
    task = shared or build_task(experiment, seed, data=data)
    task, algorithm = set_up_local_training(task, algorithm, local, method, experiment)
    diagnostics = select_diagnostics(algorithm, experiment)
    space = Space(task.parameter_count, task.dtype, task.layout)
    algorithm = _bind_to_task(algorithm, task, experiment, method, diagnostics)
    algorithm = (steps or ConsensusSteps()).resolve(algorithm, plan.mixed_graph, space)
    if (clock := complete_clock(experiment)) is not None:
        build_virtual_time(clock, experiment.nodes, seed, experiment.folder)  # only to check the section
    original = plan.original_topology
    prepared = PreparedRun(
        experiment, method, task, local, topology, algorithm, schedule, original, diagnostics, plan.notes
    )
    unsaveable = _check_stragglers_and_parameters(prepared)
    return replace(prepared, unsaveable=unsaveable) if unsaveable else prepared


def _list_data_differences(experiment: Experiment, task: Task) -> list[str]:
    is_split = task.data.shards is not None and task.data.stream is None  # the data set comes with its own split
    return list_data_differences(experiment, is_split)


def _bind_to_task(
    algorithm: Algorithm, task: Task, experiment: Experiment, method: ResolvedMethod, diagnostics: frozenset[str]
) -> Algorithm:
    """Check that the algorithm suits the nodes' samples and models, and return it configured for them."""
    warn_of_bias(algorithm, _list_data_differences(experiment, task), method.algorithm.name)
    check_models(algorithm, task, experiment, method)
    check_samples_stay(algorithm, task, method)
    if has_averaged_model(algorithm, task):
        report_equal_weighting(algorithm, [len(shard) for shard in task.shards])
    _check_use_of_samples(algorithm, task, method, diagnostics)
    targets = task.data.train_targets
    prediction_shape: tuple[int, ...] | None = None
    if task.unlabeled is not None:
        # This is the shape of a model's outputs on the unlabeled inputs that all nodes share.
        prediction_shape = (len(task.unlabeled), *targets.shape[1:], task.data.outputs)
    samples = tuple(map(len, task.shards))
    all_nodes = tuple(range(experiment.nodes))
    model_groups = tuple(group.nodes for group in task.groups) or (all_nodes,)
    try:
        data = RunData(
            samples,
            task.data.classes,
            prediction_shape,
            model_groups,
            experiment.rounds,
            diagnostics,
            task.max_grad_norm,
        )
        algorithm = algorithm.for_data(data, method.algorithm.name)
    except ConfigError as error:
        raise ConfigError(str(error), error.at or method.algorithm.path) from error
    if isinstance(algorithm, TreeAllReduce):
        routes = algorithm.get_routes(experiment.nodes)
        nbytes = task.parameter_count * algorithm.simulated_bits / 8
        algorithm = algorithm.for_routes(choose_trees(experiment, routes, nbytes))
        algorithm = choose_simulated_bits(algorithm, experiment, task.layout)
    return set_up_privacy(algorithm, method, experiment, task)


def _check_use_of_samples(
    algorithm: Algorithm, task: Task, method: ResolvedMethod, diagnostics: frozenset[str]
) -> None:
    """Report where `augment` and the diagnostic `objective` cannot work as usual."""
    name = method.algorithm.name
    if task.augmentation is not None and algorithm.needs_samples:
        text = f"`augment` changes minibatches only, and not the samples that {name} reads in other ways"
        warnings.warn(text, Notice, stacklevel=2)
    if "objective" in diagnostics and task.data.stream is not None:
        raise ConfigError("found objective, which needs all samples, but the data is a stream", ("diagnostics",))
    if "objective" in diagnostics and not has_averaged_model(algorithm, task):
        warnings.warn(f"the objective is not measured for {name}, which has no averaged model", Notice, stacklevel=2)


def _check_stragglers_and_parameters(prepared: PreparedRun) -> str | None:
    """Check the stragglers, and whether the algorithm's options suit the model, by trying both out.

    A built-in algorithm runs its `init` on a vector without numbers. A user's own is simulated for a few rounds.

    Returns:
        The part of a user's method's state that no checkpoint can hold, if any.
    """
    prepared.build_straggler(0)  # checks the stragglers of all nodes
    if prepared.algorithm.needs_real_processes:  # its optimizer steps the module, and is never bound to a flat vector
        return None
    if is_user_algorithm(prepared.algorithm):  # a user's code may read numbers, which a meta tensor lacks
        sparsity = prepared.task.sparsity
        sparsity_changes_updates = sparsity is not None and sparsity.changes_updates
        is_optimizer_given = bool(prepared.method.optimizer.model_fields_set) or sparsity_changes_updates
        x = flat_parameters(prepared.task.initial_model)
        samples = prepared.training_task.relative_samples
        return prepared.plan.try_method(x, prepared.task.layout, is_optimizer_given, samples)
    prepared.algorithm.init(prepared.meta_vector(0), prepared.build_peer(0))
    return None


class PlannedMethod(NamedTuple):
    """The parts of a run that need neither data nor a model."""

    experiment: Experiment  # reduced to the nodes that the method uses
    method: ResolvedMethod  # with the file of its learning-rate schedule read
    local: TorchOptimizerFactory
    plan: NodePlan


def plan_without_data(experiment: Experiment, method: ResolvedMethod, seed: int) -> PlannedMethod:
    """Build and check the parts of a run that need neither data nor a model."""
    if method.nodes is not None:
        experiment = keep_first_nodes(experiment, method.nodes)
    if method.baseline and not has_survival(experiment, method):
        experiment = experiment.without_survival()
    method = read_schedule_file(method, experiment.folder)
    local = build_local_optimizer(method, experiment)
    return PlannedMethod(experiment, method, local, _plan_method(experiment, method, local, seed))


def _plan_method(experiment: Experiment, method: ResolvedMethod, local: TorchOptimizerFactory, seed: int) -> NodePlan:
    """Build a method's algorithm and graph, with the experiment's server and participation."""
    keys = _name_keys(method)
    section = method.topology
    algorithm = adapt_method(build_algorithm(method.algorithm, local, experiment.folder), method, experiment)
    if algorithm.sums_along_trees:
        algorithm = algorithm.for_routes(find_routes(experiment, section, seed))

    def load_graph(vertices: int) -> Topology:
        plan = find_plan(experiment, section) if section.name == AUTO and vertices == experiment.nodes else None
        graph = gallery.load(section, vertices, experiment.folder, mixes=algorithm.uses_weights, plan=plan, seed=seed)
        check_mixing_weights(algorithm, section, keys.name)
        return graph

    def finish_graph(graph: Topology | None) -> Topology | None:
        if algorithm.has_server:
            graph = build_server_graph(algorithm, keys.name, experiment)
        return add_participation(graph, algorithm, method, experiment, seed)

    load = None if method.algorithm.centralized or algorithm.has_server else load_graph
    nodes = experiment.nodes
    transport = experiment.transport
    return plan_node(algorithm, nodes, transport, keys, load, seed=seed, finish_graph=finish_graph)


def _name_keys(method: ResolvedMethod) -> MethodKeys:
    """Return the method's name and the key paths of its sections, which error messages point to."""
    return MethodKeys(method.algorithm.name, method.algorithm.path, method.optimizer.path, method.topology.path)


def prepare_all(
    experiment: Experiment,
    candidates: Sequence[ResolvedMethod],
    seed: int,
    steps: ConsensusSteps | None = None,
    data: Data | None = None,
    check: Callable[[PreparedRun], object] = lambda _: None,
) -> list[PreparedRun]:
    """Prepare several methods at one seed, sharing one task. `steps` and `data` are as in `prepare`.

    Args:
        check: raises ConfigError if the command cannot run a prepared method.

    Raises:
        RefusedMethodsError: with the errors of all methods that are refused.
    """
    steps = steps or ConsensusSteps()

    def prepare_checked(method: ResolvedMethod, task: Task | None) -> PreparedRun:
        run = prepare(experiment, method, seed, task, steps, data)
        check(run)
        return run

    runs: list[PreparedRun] = []
    for index, method in enumerate(candidates):
        task = runs[0].task if runs else None
        try:
            runs.append(prepare_checked(method, task))
        except ConfigError as error:
            search = RefusalSearch(
                plan=partial(plan_without_data, experiment, seed=seed),
                build_task=partial(build_task, experiment, seed, data=data),
                prepare=prepare_checked,
            )
            raise search.complete(error, candidates[index:], task) from error
    return runs


def prepare_main_method(
    experiment: Experiment, steps: ConsensusSteps | None = None, data: Data | None = None
) -> PreparedRun:
    """Prepare the method of the experiment's `algorithm:` at the first seed, without baselines or compared methods."""
    return prepare(experiment, resolve_methods(experiment)[0], experiment.seeds[0], steps=steps, data=data)


def build_main_topology(experiment: Experiment) -> Topology | None:
    """Return the `experiment_topology` of `prepare_main_method`, without loading any data."""
    _, method, _, plan = plan_without_data(experiment, resolve_methods(experiment)[0], experiment.seeds[0])
    return None if method.algorithm.centralized else plan.original_topology or plan.topology


def check_transport_support(prepared: PreparedRun, transport: Transport | None = None) -> None:
    """Raise ConfigError unless a method can run on real processes, with a transport, by default the experiment's."""
    prepared.plan.check_transport(transport or prepared.experiment.transport)
    check_node_ranks(prepared.experiment, prepared.algorithm, prepared.method.algorithm.name, prepared.task)


def is_user_method(method: ResolvedMethod) -> bool:
    """Whether a method or a part of it is the user's own code, also within a method that wraps it."""
    section = method.stepping_algorithm
    return isinstance(section, OwnCode) or bool(list_own_parts(section))
