"""`decentral bench memory`: a rank's peak memory in a plain loop, with DDP, in wrapped loops and in `decentral train`.

Each of these subjects trains for the experiment's rounds on the same ranks, with a new model and optimizer. A subject's
peak is the highest resident memory of the process during its run, minus the resident memory before.

A wrapped loop ("own loop" in the results) is the plain loop with its model and optimizer wrapped as by
`decentral.wrap`. There is one for each method that is neither centralized nor works on request. It ends with
`zero_grad` and with averaging the models. `decentral train` runs only the experiment's main method.
"""

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from torch.nn.parallel import DistributedDataParallel

from decentral.config import Experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import ConfigError
from decentral.experiment.benchmarks.own_loop import build_model_and_optimizer, build_step
from decentral.experiment.benchmarks.resident_memory import read_peak_bytes, reset_peak
from decentral.experiment.comparison.compare import Recording
from decentral.experiment.loops.ddp import ddp_group
from decentral.experiment.main_method import run_main_method
from decentral.experiment.prediction.plan import memory_bytes
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare_all
from decentral.experiment.run import experiment_digest
from decentral.integrations.loop.session import Session
from decentral.primitives.warm_up import expect_timing
from decentral.primitives.weighted_sum import warm_up
from decentral.runtime.launch.driver_building import build_driver
from decentral.runtime.launch.process_settings import free_at_once
from decentral.runtime.launch.world import World
from decentral.runtime.planning.consensus_step import ConsensusSteps


@free_at_once()  # so that freed tensors count for no later subject
def bench_memory(world: World, experiment: Experiment, folder: Path, report: Callable[[str], None]) -> dict[str, Any]:
    """Measure all subjects on this rank, and return a document with the largest peaks of all ranks.

    All ranks call this together. The document's `explained_bytes` is what `decentral explain` predicts for the main
    method, at the node with the most neighbors.

    Args:
        folder: run folder for the subject `decentral train`.
        report: called with the name of each subject before it runs.

    Raises:
        ConfigError: the nodes have different models, or the model is not on the CPU.
        MissingEnvironmentError: the system is not Linux.
    """
    world = replace(world, on_linked=None)
    epochs = count(1)  # numbers the runs of this job, not passes over the data; 0 is that of `decentral train`
    prepared = prepare_all(experiment, resolve_methods(experiment), experiment.seeds[0], ConsensusSteps(world))
    main = prepared[0]
    gossip = [run for run in prepared if run.experiment_topology and not run.algorithm.works_on_request]
    if main.task.groups or main.task.device.type != "cpu":
        raise ConfigError("bench memory measures one model in CPU memory; give one model, and device: cpu", ("model",))
    warm_up(main.task.dtype)
    expect_timing()
    recording = Recording(folder, "decentral bench memory", lambda *_: None, writes=world.rank == 0)
    subjects: dict[str, Callable[[], object]] = {
        "plain loop": partial(_train, main, world.rank),
        "DDP": lambda: _train_with_ddp(main, world, next(epochs)),
        **{f"own loop, {run.label}": partial(_train_wrapped, run, world, epochs) for run in gossip},
        f"decentral train, {main.label}": partial(run_main_method, world, experiment, recording),
    }
    _train(main, world.rank)  # a warm-up, so that loading code counts for no subject
    with closing(build_driver(world, None, experiment_digest(experiment), next(epochs))) as driver:
        peaks = {}
        for name, run in subjects.items():
            report(name)
            rows = driver.gather({world.rank: [_measure_peak(run)]}, world.transport.connect_timeout_s)
            peaks[name] = int(max(peak for (peak,) in rows))
    frozen = sum(weight.nbytes for weight in main.task.initial_model.parameters() if not weight.requires_grad)
    if main.task.shares_frozen:
        # The loops' models share their frozen parameters with the experiment's model, so their peaks lack these bytes.
        # `decentral train` builds a model of its own, so its peak has them.
        peaks = {name: peak if "decentral" in name else peak + frozen for name, peak in peaks.items()}
    return {
        "nodes": world.size,
        "parameter_bytes": main.meta_vector().nbytes + frozen,
        "peak_bytes": peaks,
        "explained_bytes": sum(memory_bytes(main, main.busiest_node).values()),
    }


def _measure_peak(run: Callable[[], object]) -> int:
    before = reset_peak()
    run()
    return read_peak_bytes() - before


def _train(prepared: PreparedRun, node: int, parts: tuple[Any, Any] | None = None) -> None:
    """Run an ordinary loop for the experiment's rounds; `parts` are its model and optimizer, by default new ones."""
    step = build_step(prepared, node, *(parts or build_model_and_optimizer(prepared)))
    for round in range(prepared.experiment.rounds):
        step(round)


def _train_with_ddp(prepared: PreparedRun, world: World, epoch: int) -> None:
    with ddp_group(world, epoch):
        model, optimizer = build_model_and_optimizer(prepared)
        _train(prepared, world.rank, (DistributedDataParallel(model), optimizer))


def _train_wrapped(prepared: PreparedRun, world: World, epochs: "count[int]") -> None:
    with closing(Session(world, epochs)) as session:
        parts = build_model_and_optimizer(prepared, session)
        _train(prepared, world.rank, parts)
        parts[1].zero_grad()
        session.unwrap(parts[0])
