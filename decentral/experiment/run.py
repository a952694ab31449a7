"""Run one prepared method at one seed, on real processes or in the simulator.

`simulate` runs all nodes in this process, and `run_rank` one rank of a job. Both build a driver and the nodes'
objectives, and then share `_train_and_evaluate`. The callers record the results; see `main_method.py`.
"""

import resource
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from hashlib import sha256
from logging import WARNING
from math import isfinite
from pathlib import Path
from typing import Any

import psutil
import torch
from torch import Tensor

from decentral.algorithms.hub.hub_method import HUB
from decentral.config import Experiment
from decentral.config.user_code import describe_error
from decentral.errors import (
    ConfigError,
    DecentralError,
    ExcludedNodeError,
    LostBarrierError,
    MissingEnvironmentError,
)
from decentral.experiment.checkpoint.asynchronous_policy import SegmentCheckpointer
from decentral.experiment.checkpoint.opening import link_checkpointers, open_checkpointer
from decentral.experiment.checkpoint.policy import CheckpointPolicy
from decentral.experiment.loops.asynchronous_loop import train_asynchronously
from decentral.experiment.loops.ddp import HostedDDP, ddp_group
from decentral.experiment.loops.hosted_nodes import HostedNodes
from decentral.experiment.loops.hosted_rank import HostedRank
from decentral.experiment.loops.hosted_share import host_share
from decentral.experiment.loops.loop import EvaluateFunction, align_clocks_before, train
from decentral.experiment.loops.segments import read_progress
from decentral.experiment.loops.shared_faults import share_faults
from decentral.experiment.loops.simulated_nodes import SimulatedNodes, StackedNodes
from decentral.experiment.preparation.gradient_times import read_gradient_seconds
from decentral.experiment.preparation.prepared_run import PreparedRun, check_transport_support, is_user_method
from decentral.experiment.preparation.private_setup import omit_withheld_loss
from decentral.experiment.preparation.same_inputs import check_same_inputs
from decentral.experiment.preparation.separate_models import has_averaged_model
from decentral.experiment.preparation.simulated_driver import build_simulated_driver
from decentral.experiment.preparation.simulator_setup import open_event_log
from decentral.experiment.preparation.stragglers import find_cpu_share
from decentral.experiment.preparation.vectorization import choose_pass_nodes
from decentral.experiment.results.model_files import save_model
from decentral.experiment.results.summary import find_target
from decentral.experiment.results.transport_names import gather_transports
from decentral.experiment.scoring.batch_meter import BatchMeter
from decentral.experiment.scoring.evaluation import EvaluationCallback, Evaluator, ShareFunction
from decentral.experiment.scoring.node_evaluation import NodeEvaluator
from decentral.experiment.scoring.notice_meter import NoticeMeter
from decentral.experiment.scoring.site_evaluation import SiteEvaluator
from decentral.experiment.scoring.token_recovery import build_token_recovery
from decentral.experiment.scoring.training_objective import ObjectiveMeter
from decentral.experiment.tasks.objective import Objective
from decentral.experiment.tasks.running_statistics import StatisticsEstimator
from decentral.experiment.tasks.traced_objective import TracedGradient, trace_optimizer
from decentral.experiment.tracing.recording import TraceSettings, record_timeline
from decentral.primitives.warm_up import expect_timing
from decentral.primitives.weighted_sum import warm_up
from decentral.runtime import pieces
from decentral.runtime.averaged_model import TrainedModules, load_buffers
from decentral.runtime.coordination.reports import Activity
from decentral.runtime.cpu_share import limit_cpu
from decentral.runtime.cpu_wait import CpuWait
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.drivers.traced_steps import StepTracer
from decentral.runtime.events import log_event
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.initial_model import broadcast_initial_model, broadcast_within_node
from decentral.runtime.launch.process_settings import free_at_once
from decentral.runtime.launch.world import World
from decentral.runtime.multirank.share import Share
from decentral.runtime.timeline import Timeline
from decentral.runtime.transport.groups.tree_messages import TreeMessages


def simulate(
    prepared: PreparedRun,
    observe: EvaluationCallback,
    policy: CheckpointPolicy | None = None,
    folder: Path | None = None,
) -> TrainedModules:
    """Run in the simulator, with virtual time if the experiment has a clock; return the trained module of each node.

    Args:
        observe: called with each evaluation.
        policy: checkpoint policy, with the checkpoint to resume from; None for no checkpoints.
        folder: run folder, for the event log if the clock writes one.

    Raises:
        ConfigError: the method is DDP, which runs on real processes only.
        MissingEnvironmentError: the nodes do not fit into the memory.
        DivergedError: a loss is not finite.
        PreemptedError: SIGTERM ended the run.
    """
    check_simulatable(prepared)
    _check_memory(prepared)
    objectives = {node: prepared.training_task.build_objective(node) for node in range(prepared.nodes)}
    if prepared.is_ddp:  # the method clips the mean gradient, as a script under DDP does
        for objective in objectives.values():
            objective.max_grad_norm = None
    saved = policy.snapshots if policy and prepared.is_asynchronous else None
    resumed = saved is not None and read_progress(saved[0]).clock is not None
    with open_event_log(prepared.experiment.clock, folder, prepared.nodes, resumed=resumed) as log:
        driver = build_simulated_driver(prepared, objectives, log)
        with wrap_user_errors(prepared):
            peers = {node: prepared.build_peer(node) for node in objectives}
            pass_nodes = choose_pass_nodes(prepared)
            host = SimulatedNodes if pass_nodes == 1 else partial(StackedNodes, pass_nodes=pass_nodes)
            hosted = host(prepared.algorithm, driver, peers, objectives)
            return _train_and_evaluate(prepared, hosted, observe, policy)


def _check_memory(prepared: PreparedRun) -> None:
    """Raise MissingEnvironmentError before any node is built, if the nodes' parameters alone exceed the memory."""
    if prepared.task.device_name != "cpu":
        return
    limits = (psutil.virtual_memory().total, resource.getrlimit(resource.RLIMIT_AS)[0])
    allowed = min(limit for limit in limits if limit != resource.RLIM_INFINITY)
    if prepared.nodes * prepared.meta_vector().nbytes <= allowed:
        return
    needed = sum(prepared.meta_vector(node).nbytes for node in range(prepared.nodes))
    if needed > allowed:
        raise MissingEnvironmentError(
            f"the parameters of {prepared.nodes:,} simulated nodes take {needed / 1e9:,.1f} GB, and this process may "
            f"have {allowed / 1e9:,.1f} GB; use fewer nodes or a smaller model, or `decentral train` on several hosts"
        )


def check_simulatable(prepared: PreparedRun) -> None:
    """Raise ConfigError for DDP, which has no simulated nodes, and for asynchronous methods without virtual time."""
    section = prepared.method.algorithm
    clock = prepared.experiment.clock
    if prepared.algorithm.needs_real_processes:
        raise ConfigError("DDP runs on real processes only; use `decentral train`", section.path)
    if not prepared.algorithm.is_asynchronous:
        return
    if clock is None:
        raise ConfigError(
            f"{section.name} is asynchronous and needs virtual time; add a clock, such as clock: {{gradient_s: 0.01}}",
            section.path,
        )
    if clock.replay is None and min(read_gradient_seconds(clock, prepared.nodes)) == 0:
        raise ConfigError(
            f"found a gradient that takes 0 s; {section.name} would take infinitely many steps without advancing the "
            "clock; give a time above 0",
            (*clock.path, "gradient_s"),
        )


def run_rank(
    world: World,
    prepared: PreparedRun,
    epoch: int,
    run: int,
    observe: EvaluationCallback,
    policy: CheckpointPolicy | None = None,
    tracing: TraceSettings | None = None,
    share: Callable[[RankDriver, float], None] | None = None,
    resume: Callable[[RankDriver], CheckpointPolicy] | None = None,
    folder: Path | None = None,
) -> TrainedModules:
    """Run this process's node of a method on real processes; return its trained module, by node.

    All ranks of a node call this. Only the first evaluates, saves and returns the module; the others pass no policy.

    Args:
        epoch: number of the run in this job; each run of a job has a different number.
        run: 64-bit digest of the experiment, from `experiment_digest`.
        observe: called with each evaluation.
        policy: checkpoint policy; None for no checkpoints.
        tracing: where to write the run's timeline; None for no timeline. Tracing does not change the models.
        share: called by all ranks after each evaluation to pass its result on, such as `SharedMetricsWriter.share`.
        resume: called by all ranks once they are linked; returns the policy with the checkpoint to resume from.
        folder: run folder, which gets the node's model before the final average, in case that fails.

    Raises:
        DivergedError: a loss is not finite, here or at another node.
        LostNeighborError: a neighbor failed or did not answer in time.
        PreemptedError: SIGTERM ended the run.
    """
    check_transport_support(prepared, world.transport)
    if _has_goal(prepared.experiment):
        expect_timing()
    task = prepared.task
    tracing = tracing if world.ranks.is_first else None
    with record_timeline(world, epoch, tracing, prepared.label, task.seed) if tracing else nullcontext() as timeline:
        check_same_inputs(world, prepared, epoch)
        objective = prepared.training_task.build_objective(world.rank)
        driver = build_driver(world, prepared, run, epoch, timeline)
        with (
            closing(driver),
            link_checkpointers(policy, world, epoch, prepared.topology) as tree,
            share_faults(world, epoch, driver),
            _survive(world, driver),
        ):
            _copy_initial_models(world, prepared, driver, objective)
            if resume:
                policy = resume(driver)
            share_row = partial(share, driver) if share else None
            hosting = _host_node(world, epoch, prepared, driver, objective, timeline)
            with limit_node_cpu(prepared, world.rank), hosting as hosted:
                if not world.ranks.is_first:
                    _train(prepared, hosted, lambda *_, **__: None, None, world)
                    return TrainedModules()
                if folder is not None and not world.transport.survive:  # which outlives a failed average
                    prepared = _save_before_average(prepared, objective, folder)
                trained = _train_and_evaluate(prepared, hosted, observe, policy, world, tree, timeline, share_row)
            if not world.transport.survive:
                trained.transport = gather_transports(driver, hosted.transports)
                waits = driver.gather({driver.hosted_nodes[0]: [trained.cpu_wait or 0.0]})
                trained.cpu_wait = max(wait for (wait,) in waits if isfinite(wait))
            return trained


def _has_goal(experiment: Experiment) -> bool:
    """Return whether an experiment compares times: to a target, or within a budget."""
    return find_target(experiment) is not None or experiment.budget_s is not None


def _save_before_average(prepared: PreparedRun, objective: Objective, folder: Path) -> PreparedRun:
    """Return the run, which saves its node's model as soon as the training has ended."""

    def save(round: int, models: Mapping[int, Tensor]) -> None:
        for node, x in models.items():
            save_model(folder, node, objective.deploy(x), round)

    return replace(prepared, training_schedule=replace(prepared.training_schedule, on_end=save))


def _survive(world: World, driver: RankDriver) -> AbstractContextManager[None]:
    """Return the context of a run; under `survive`, it lets the other nodes go on if this one ends before them."""
    if not world.transport.survive:
        return nullcontext()
    from decentral.experiment.loops.surviving_run import survive_run

    return survive_run(world, driver)


def _copy_initial_models(world: World, prepared: PreparedRun, driver: RankDriver, objective: Objective) -> None:
    """Copy the initial models of the job's first rank to all other ranks, into the task and into the objective."""
    task = prepared.task
    for model in task.initial_models:
        copies = [objective.module] if model is task.for_node(world.rank).initial_model else []
        if world.ranks.is_first:
            broadcast_initial_model(driver, model, *copies, patience_s=world.transport.connect_timeout_s)
        if world.ranks.size > 1:
            for module in (model, *copies):
                broadcast_within_node(world.ranks, module)


@contextmanager
def wrap_user_errors(prepared: PreparedRun) -> Iterator[None]:
    """Convert exceptions of a user's own method into a ConfigError of one line, with file and line."""
    try:
        yield
    except (DecentralError, OSError):
        raise
    except Exception as error:
        if not is_user_method(prepared.method):
            raise
        raise ConfigError(f"{prepared.method.algorithm.name} failed: {describe_error(error)}") from error


@contextmanager
def _host_node(
    world: World, epoch: int, prepared: PreparedRun, driver: RankDriver, objective: Objective, timeline: Timeline | None
) -> Iterator[HostedRank]:
    """Yield this process's node, ready to train: traced if there is a timeline, slowed down if it is a straggler."""
    straggler = prepared.build_straggler(world.rank)
    algorithm = prepared.algorithm
    if timeline is not None:
        algorithm = replace(algorithm, local=trace_optimizer(prepared.optimizer_factory, timeline))
    peer = prepared.build_peer(world.rank)
    with ExitStack() as stack:
        if prepared.is_ddp:
            communication = prepared.build_communication(world, epoch)
            kind = HostedDDP
            if world.transport.survive:
                from decentral.experiment.loops.surviving_run import HostedSurvivingTrees

                kind = HostedSurvivingTrees
            else:
                nbytes = sum(parameter.nbytes for parameter in objective.module.parameters())
                group = ddp_group(world.job, epoch, has_averager=communication.takes_averager, nbytes=nbytes)
                communication.averager = stack.enter_context(group)
            communication.straggler = straggler
            stack.callback(communication.close)
            hosted: HostedRank = kind(algorithm, driver, peer, objective, communication)
        else:
            stack.enter_context(wrap_user_errors(prepared))
            if world.ranks.size > 1:
                hosted = stack.enter_context(host_share(world, epoch, algorithm, driver, peer, objective))
            else:
                hosted = HostedRank(algorithm, driver, peer, objective)
        if timeline is not None:
            hosted.gradient = TracedGradient(objective, timeline, hosted.gradient)
            hosted.tracer = StepTracer(timeline)
        if straggler is not None and not prepared.is_ddp:
            hosted.gradient = straggler.slow_gradient(hosted.gradient)
        yield hosted


def limit_node_cpu(prepared: PreparedRun, node: int) -> AbstractContextManager[None]:
    """Return a context that limits this process to the share of a core that the experiment gives the node."""
    share = find_cpu_share(prepared.experiment.stragglers, node)
    if share is None:
        return nullcontext()
    for dtype in {prepared.task.dtype, torch.float64}:  # compile before the limit applies
        warm_up(dtype)
    return limit_cpu(share)


def build_driver(
    world: World, prepared: PreparedRun, run: int, epoch: int, timeline: Timeline | None = None
) -> RankDriver:
    """Connect this process's node to its neighbors, and return its driver; `run` and `epoch` are as in `run_rank`."""
    x = prepared.meta_vector()
    layout = prepared.task.for_node(world.rank).layout
    if world.ranks.size > 1:
        share = Share(world.ranks, layout)
        x = x[share.part]
        layout = share.layout
    return prepared.plan.connect(world, x, layout, experiment_digest=run, run_index=epoch, timeline=timeline)


def _train_and_evaluate(
    prepared: PreparedRun,
    hosted: HostedNodes,
    observe: EvaluationCallback,
    policy: CheckpointPolicy | None,
    world: World | None = None,
    tree: TreeMessages | None = None,
    timeline: Timeline | None = None,
    share: ShareFunction | None = None,
) -> TrainedModules:
    """Set up the evaluations of the hosted nodes, train the nodes to the end, and return their trained modules.

    Only runs on real processes pass `world` and the arguments after it. `tree` carries the messages by which the ranks
    agree on checkpoints.
    """
    driver = hosted.driver
    objectives = hosted.objectives
    modules = {node: objective.module for node, objective in objectives.items()}
    algorithm = hosted.algorithm
    schedule = prepared.training_schedule
    meter = BatchMeter(driver, {node: objective.adaptive_batches for node, objective in objectives.items()}, observe)
    notices = NoticeMeter(hosted, meter.observe)
    observe = omit_withheld_loss(algorithm, notices.observe)
    if getattr(algorithm, "schedule", None) == "auto":
        observe = _add_schedule(hosted, observe)
    hub = HUB if algorithm.has_idle_hub or algorithm.has_server else None
    estimator = StatisticsEstimator(prepared.training_task, algorithm, objectives, hub)
    evaluator = Evaluator(
        prepared.task, driver, modules, observe, prepared.diagnostics, prepared.topology, schedule, hub, estimator
    )
    evaluator.leave_out(algorithm.liars)
    evaluator.counts_merge = algorithm.ends_with_merge
    evaluator.share = share
    evaluator.records_merge = hub is None and prepared.times_merge and _has_goal(prepared.experiment)
    evaluator.sites = SiteEvaluator(prepared, driver) if prepared.task.data.sites else None
    evaluate: EvaluateFunction = evaluator
    if has_averaged_model(algorithm, prepared.task):
        estimator.attach()
        evaluator.objective = ObjectiveMeter(prepared, driver) if "objective" in prepared.diagnostics else None
    else:
        evaluate = NodeEvaluator(
            prepared.task, driver, objectives, observe, prepared.diagnostics, evaluator.sites, share
        )
    evaluate = align_clocks_before(meter.gather_before(notices.gather_before(evaluate)), hosted)
    if prepared.meta_vector().nbytes > pieces.LARGE_BYTES:
        idle = objectives if world and not algorithm.reads_gradient else {}
        evaluate = _free_memory_for(evaluate, idle)
    pacer = world.pacer if world else None
    if pacer:  # evaluations do not count as training time, so emulated links need not slow them down
        evaluate = pacer.switch(is_on=False)(evaluate)
        evaluator.merge = pacer.switch(is_on=True)(evaluator.merge)
    if timeline is not None:
        evaluate = timeline.time_calls("evaluate", evaluate)
    if isinstance(driver, RankDriver) and driver.health is not None:
        evaluate = driver.health.reporter.during(Activity.EVALUATING)(evaluate)
        if driver.health.survives:
            evaluate = _skip_failed_evaluations(evaluate, driver, driver.health)
    wait = CpuWait()
    if world is not None:  # from the first evaluation on: before it, all ranks may import or compile at once
        evaluate = wait.pause(then_start=True)(evaluate)
    models = _train(prepared, hosted, evaluate, policy, world, tree)
    wait.stop()
    trained = TrainedModules({node: objectives[node].deploy(x) for node, x in models.items()})
    evaluator.load_hub_buffers(trained)
    for node, x in models.items():
        load_buffers(trained[node], objectives[node].estimate_statistics(x, schedule.rounds))
    trained.averaged_model = evaluator.averaged_model
    if world is not None:  # a straggler with `cpu` is meant to wait
        trained.cpu_wait = wait.share if find_cpu_share(prepared.experiment.stragglers, world.rank) is None else 0.0
    return trained


def _train(
    prepared: PreparedRun,
    hosted: HostedNodes,
    evaluate: EvaluateFunction,
    policy: CheckpointPolicy | None,
    world: World | None,
    tree: TreeMessages | None = None,
) -> dict[int, Tensor]:
    """Run the training loop that suits the method, with its checkpoints; return each hosted node's last model."""
    driver = hosted.driver
    task = prepared.task
    schedule = prepared.training_schedule
    start = task.share_initial_vector()
    saved = hosted.share_snapshots(policy.snapshots if policy else None)
    with open_checkpointer(policy, driver, world, tree, hosted.algorithm.is_asynchronous) as checkpointer:
        if not hosted.algorithm.is_asynchronous:
            token_recovery = build_token_recovery(hosted.algorithm, driver, hosted.peers)
            starts = {node: task.for_node(node).initial_vector() for node in hosted.peers} if task.groups else None
            return train(hosted, start, schedule, evaluate, checkpointer, saved, token_recovery, starts)
        segments = SegmentCheckpointer(checkpointer) if checkpointer else None
        report = partial(_report_skip, driver) if hosted.ranks.is_first else lambda _: None
        pacer = world.pacer if world else None
        return train_asynchronously(
            hosted, start, schedule, evaluate, segments, saved, report, pacer, is_compared=policy is None
        )


def _add_schedule(hosted: HostedNodes, observe: EvaluationCallback) -> EvaluationCallback:
    """Wrap a callback so that each evaluation says what `schedule: auto` has chosen."""
    return lambda row: observe(row.model_copy(update={"schedule": hosted.read_statistics()}))


def _free_memory_for(evaluate: EvaluateFunction, idle: Mapping[int, Objective]) -> EvaluateFunction:
    """Wrap an evaluation of large models so that it reuses the memory of gradients, and returns freed memory at once.

    `idle` has the objectives whose gradients can be released: their nodes have no step under way during an evaluation,
    and no state that refers to a gradient.
    """

    def measure(*args: Any, **kwargs: Any) -> None:
        for objective in idle.values():
            objective.release_gradients()
        with free_at_once():
            evaluate(*args, **kwargs)

    return measure


def _skip_failed_evaluations(evaluate: EvaluateFunction, driver: Driver, health: NodeHealth) -> EvaluateFunction:
    """Wrap an evaluation so that training goes on if the nodes fail to meet for it, or if they leave out this node."""

    def measure(*args: Any, **kwargs: Any) -> None:
        try:
            evaluate(*args, **kwargs)
        except ExcludedNodeError:
            health.companions = ()  # this node rejoins before its next round
        except LostBarrierError as error:
            _report_skip(driver, str(error))
        else:
            health.see_average(driver.living_nodes)

    return measure


def _report_skip(driver: Driver, text: str) -> None:
    """Log that an evaluation was skipped. Only the first living node does so, to avoid repeated warnings."""
    if driver.hosted_nodes[0] == driver.living_nodes[0]:
        log_event(WARNING, "not_measured", text)


def experiment_digest(experiment: Experiment) -> int:
    """Compute a 64-bit hash of the experiment, by which ranks and frames of another experiment are refused."""
    return int.from_bytes(sha256(experiment.model_dump_json().encode()).digest()[:8], "little")
