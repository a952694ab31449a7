"""`decentral bench step`: time one step of bare computation, gossip, DDP, decent-dp and `wrap` on the same ranks.

In each repetition every subject has a turn of a few steps, in rotated order, and all ranks begin together. Step time
is the slowest rank's and includes the wait for the last communication. A drift of the machine thus affects all subjects
alike, and communication that overlaps with the next step counts as hidden. The first steps of a turn are not timed: TCP
starts slowly on connections that were idle during the turns of others, which does not happen in training.

Each measurement is compared with the cost model's prediction from the bare step's time, the link and this machine's
rates. In the network lab, the link's rate is measured first, while all hosts send at once.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass, replace
from statistics import median
from time import perf_counter

import networkx as nx
import torch
from torch import Tensor

from decentral.config import Experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import ConfigError
from decentral.experiment.benchmarks.own_loop import UNWRAPPED, select_wrapped
from decentral.experiment.benchmarks.step_subjects import BARE, BARE_STEPS, Subject, build_subjects, select_subjects
from decentral.experiment.prediction.machine_probe import probe_machine
from decentral.experiment.prediction.plan import predict_step
from decentral.experiment.prediction.step_time import Link, Machine, Setting
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare_all
from decentral.experiment.preparation.sites import load_own_site
from decentral.experiment.results.run_folder import collect_versions, read_network
from decentral.experiment.results.transport_names import gather_transports
from decentral.experiment.run import experiment_digest
from decentral.interface.peer import Exchange, ExchangeMessages
from decentral.primitives.warm_up import expect_timing
from decentral.primitives.weighted_sum import warm_up
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.driver_building import build_driver
from decentral.runtime.launch.world import World
from decentral.runtime.planning.consensus_step import ConsensusSteps
from decentral.runtime.transport.gpu.devices import synchronize
from decentral.topology.topology import Topology

WARMUP = 1  # repetitions that are not counted
UNTIMED_STEPS = 2  # at the start of each turn
STEPS = 4  # timed in each turn, by default
# Size and number of the messages that measure the rate of a network lab's links.
LINK_TRIAL_BYTES = 4 << 20
LINK_TRIAL_ROUNDS = 7


@dataclass(frozen=True)
class Timing:
    """Milliseconds per step of one subject, and ratios to the bare step and to DDP."""

    name: str
    median_ms: float
    min_ms: float
    max_ms: float
    efficiency: float  # the bare step's median divided by the subject's; a wrapped loop's bare step is UNWRAPPED
    over_bare: float  # the subject's median divided by the bare step's
    over_ddp: float | None  # the subject's median divided by DDP's
    overhead_ms: float  # the subject's median minus the bare step's
    bytes_per_step: float | None  # sent by the busiest node, with headers; None if unknown
    predicted_ms: float | None = None  # by the cost model; None if it does not cover the subject or the network
    predicted_over_measured: float | None = None  # predicted_ms divided by median_ms


def bench_step(
    world: World,
    experiment: Experiment,
    repetitions: int,
    steps: int = STEPS,
    with_baselines: bool = True,
    only: Collection[str] = (),
    report: Callable[[str], None] = lambda _: None,
) -> dict[str, object]:
    """Time all methods of an experiment on this rank. Return a document: machine, set-up and a `Timing` per subject.

    Args:
        repetitions: number of turns of each subject.
        steps: timed steps per turn.
        with_baselines: whether to time the installed BASELINES too.
        only: names of the subjects to time beside their bare steps; all if empty.
        report: called between turns with a line on the progress.

    Raises:
        ConfigError: nodes have different models, or a name in `only` is not the name of a subject.
    """
    # Otherwise the log would describe the links of the first driver, which only synchronizes the ranks.
    world = replace(world, on_linked=None)
    data = load_own_site(experiment, world)
    prepared = prepare_all(experiment, resolve_methods(experiment), experiment.seeds[0], ConsensusSteps(world), data)
    if prepared[0].task.groups:
        raise ConfigError(
            "found different models; bench step compares a single model with DDP, so give one model", ("model",)
        )
    names = select_subjects(prepared, with_baselines, only)
    report(f"preparing {len(names)} rows")
    expect_timing()
    warm_up(prepared[0].task.dtype)  # as before training: gossip is timed with its compiled loops
    with ExitStack() as stack:
        ring = None if read_network() is None else Topology.static("ring", nx.cycle_graph(world.size), "metropolis")
        driver = stack.enter_context(closing(build_driver(world, ring, experiment_digest(experiment), 0)))
        driver.gather({world.rank: [0.0]})  # a barrier
        machine = probe_machine(world.size, experiment.threads, prepared[0].meta_vector().nbytes, alone=False)
        carried_bytes_s = None if ring is None else _measure_ring_rate(driver, world.rank, ring)
        subjects = build_subjects(stack, world, prepared, experiment_digest(experiment), names)
        measured = _time_interleaved(subjects, world, driver, repetitions, steps, prepared[0].task.device, report)
        unnamed = (*BARE_STEPS, *select_wrapped(prepared))  # a wrapped loop has the links of its method
        transports = {name: _name_transport(subjects[name], driver) for name in subjects if name not in unnamed}
    sent = {name: subject.bytes_per_step for name, subject in subjects.items()}
    timed = [method for method in prepared if method.label in subjects]
    ddp = next((method.label for method in timed if method.algorithm.needs_real_processes), None)
    setting = _build_setting(world, prepared[0], machine, 1e-3 * median(measured[BARE]), carried_bytes_s)
    predictions = {} if setting is None else {method.label: predict_step(method, setting) for method in timed}
    predicted_ms = {label: 1e3 * cost.step_s for label, cost in predictions.items()}
    timings = compute_timings(measured, ddp, sent, predicted_ms, select_wrapped(prepared))
    lab = read_network()
    return {
        "nodes": experiment.nodes,
        "parameters": prepared[0].task.parameter_count,
        "batch_size": experiment.batch_size,
        "repetitions": repetitions,
        "steps": steps,
        "transport": experiment.transport.name,
        "transports": transports,
        "versions": collect_versions(),
        "network": None if lab is None else lab.model_dump(),
        "machine": asdict(machine),
        "carried_bytes_s": carried_bytes_s,
        "predictions": {label: asdict(prediction) for label, prediction in predictions.items()},
        "subjects": [vars(timing) for timing in timings],
    }


def _name_transport(subject: Subject, driver: Driver) -> str | None:
    """Name what carried_bytes_s a subject's messages; all ranks call this together."""
    if subject.driver:
        return gather_transports(driver, subject.driver.transports)
    return gather_transports(driver, {subject.transport} if subject.transport else ())


def _time_interleaved(
    subjects: Mapping[str, Subject],
    world: World,
    driver: Driver,
    repetitions: int,
    steps: int,
    device: torch.device,
    report: Callable[[str], None],
) -> dict[str, list[float]]:
    """Return the milliseconds per step of each subject, as the slowest rank measured them in each turn.

    Args:
        driver: driver that synchronizes the ranks and gathers their times.
    """
    times: dict[str, list[float]] = {name: [] for name in subjects}
    order = list(subjects.items())
    for repetition in range(WARMUP + repetitions):
        offset = repetition % len(subjects)
        # Each repetition begins with another subject, so that none always follows the same one.
        for name, subject in order[offset:] + order[:offset]:
            stage = "warming up" if repetition < WARMUP else f"repeat {repetition - WARMUP + 1} of {repetitions}"
            report(f"{stage}: {name}")
            first = repetition * (UNTIMED_STEPS + steps)
            for step in range(first, first + UNTIMED_STEPS):
                subject.step(step)
            subject.finish()
            driver.gather({world.rank: [0.0]})  # a barrier
            began = perf_counter()
            for step in range(first + UNTIMED_STEPS, first + UNTIMED_STEPS + steps):
                subject.step(step)
            subject.finish()
            synchronize(device)
            rank_seconds = driver.gather({world.rank: [(perf_counter() - began) / steps]})
            times[name].append(1e3 * max(seconds for (seconds,) in rank_seconds))
    return {name: values[WARMUP:] for name, values in times.items()}


def _measure_ring_rate(driver: RankDriver, node: int, ring: Topology) -> float:
    """Measure the bytes/s that each node sends while all send on a ring: a lab's hosts may share too few cores."""
    frame = torch.zeros(LINK_TRIAL_BYTES, dtype=torch.uint8, device="cpu")
    row = ring.row(node, 0)

    async def exchange() -> Tensor:
        await Exchange(ExchangeMessages.broadcast((frame,), row.to, row.sources))
        return frame

    seconds = []
    for round in range(1 + LINK_TRIAL_ROUNDS):
        began = perf_counter()
        driver.communicate(exchange(), round)
        seconds.append(max(took for (took,) in driver.gather({node: [perf_counter() - began]})))
    return len(ring.neighbors(node)) * LINK_TRIAL_BYTES / median(seconds[1:])


def _build_setting(
    world: World, prepared: PreparedRun, machine: Machine, compute_s: float, carried_bytes_s: float | None
) -> Setting | None:
    """Return the cost model's input; None if the network between the hosts is unknown or has unequal links."""
    lab = read_network()
    if (lab is None and not world.one_machine) or (lab is not None and lab.matrices):
        return None
    link = None if lab is None else Link(lab.rate_bit_s, lab.latency_s or 0.0, carried_bytes_s)
    shares_memory = world.transport.name in ("auto", "shared-memory")
    return Setting(world.size, prepared.meta_vector().nbytes, compute_s, machine, link, shares_memory)


def compute_timings(
    measured: Mapping[str, list[float]],
    ddp: str | None,
    sent: Mapping[str, float | None] | None = None,
    predicted_ms: Mapping[str, float] | None = None,
    wrapped: Collection[str] = (),
) -> list[Timing]:
    """Compute medians and ratios from the milliseconds of each subject, one of which is BARE.

    Args:
        ddp: name of the subject that `over_ddp` refers to, if any.
        sent: bytes per step, by subject.
        predicted_ms: the cost model's predictions, by subject.
        wrapped: subjects that are compared with UNWRAPPED instead of BARE.
    """
    predictions = predicted_ms or {}
    medians = {name: median(values) for name, values in measured.items()}
    bare = {name: medians[UNWRAPPED if name in (UNWRAPPED, *wrapped) else BARE] for name in measured}
    return [
        Timing(
            name=name,
            median_ms=medians[name],
            min_ms=min(values),
            max_ms=max(values),
            efficiency=bare[name] / medians[name],
            over_bare=medians[name] / bare[name],
            over_ddp=medians[name] / medians[ddp] if ddp else None,
            overhead_ms=medians[name] - bare[name],
            bytes_per_step=(sent or {}).get(name),
            predicted_ms=predictions.get(name),
            predicted_over_measured=predictions[name] / medians[name] if name in predictions else None,
        )
        for name, values in measured.items()
    ]
