"""`decentral bench large`: the wall time, processor time and memory that each method needs with a large model.

The same ranks train a `SleepingModel` in a plain loop without communication, and then with each of the experiment's
methods: `ddp` by torch's DistributedDataParallel, and all others by `wrap`.
"""

import gc
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from typing import Any

import numpy as np
from torch.nn.parallel import DistributedDataParallel

from decentral.algorithms.streaming.state import StreamsState
from decentral.config import Experiment
from decentral.config.resolved_methods import ResolvedMethod, resolve_methods
from decentral.errors import ConfigError
from decentral.experiment.benchmarks.large_model import Reading, SleepingModel, StepCost, time_copy_s, time_steps
from decentral.experiment.benchmarks.own_loop import open_session, to_arguments
from decentral.experiment.benchmarks.resident_memory import read_peak_bytes, reset_peak
from decentral.experiment.loops.ddp import ddp_group
from decentral.experiment.run import experiment_digest
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.driver_building import build_driver
from decentral.runtime.launch.world import World

PLAIN = "plain loop"
_PLAIN_STEPS = 8


@dataclass(frozen=True)
class LargeLoop:
    """Settings of the training loop that all methods run.

    Args:
        parameters: approximate number of parameters of the model.
        step_s: seconds for which a forward and a backward pass sleep together.
        steps: number of steps of each method; only the second half is measured.
    """

    parameters: int
    step_s: float
    steps: int


def check_nodes(nodes: int) -> None:
    """Raise a `ConfigError` if the benchmark cannot run on this number of nodes."""
    if nodes % 2:
        raise ConfigError(
            f"found {nodes} nodes; required: an even number, so that the nodes' gradients cancel", ("nodes",)
        )


def bench_large(world: World, experiment: Experiment, loop: LargeLoop, report: Callable[[str], None]) -> dict[str, Any]:
    """Measure the experiment's methods on this rank; return a document with the means of all ranks.

    Args:
        report: called with the name of each method before it runs.

    Raises:
        ConfigError: the number of ranks is odd, or `wrap` refuses a method.
        MissingEnvironmentError: the system is not Linux.
    """
    check_nodes(world.size)
    world = replace(world, on_linked=None)
    epochs = count(1)
    subjects: dict[str, Callable[[SleepingModel], StepCost]] = {PLAIN: _run_plain}
    for method in resolve_methods(experiment):
        is_ddp = method.algorithm.name == "ddp"
        opening = partial(open_session, world, epochs, experiment, method)
        run = partial(_run_ddp, world, epochs) if is_ddp else partial(_run_wrapped, opening, method)
        subjects[method.label] = partial(run, loop.steps)
    with closing(build_driver(world, None, experiment_digest(experiment), next(epochs))) as driver:

        def average(numbers: list[float]) -> list[float]:
            """Return the mean of each number over all ranks."""
            means: list[float] = np.mean(driver.gather({world.rank: numbers}, world.transport.timeout_s), 0).tolist()
            return means

        def time_copy() -> None:
            """Time a copy on rank 0 while the others wait, so that the ranks do not share the memory's bandwidth."""
            average([0.0])  # a barrier
            seconds = time_copy_s(loop.parameters) if world.rank == 0 else 0.0
            copies_s.append(world.size * average([seconds])[0])

        copies_s: list[float] = []
        rows = {}
        for name, subject in subjects.items():
            report(name)
            model = SleepingModel(loop.parameters, loop.step_s, world.rank)
            parameters = sum(weight.numel() for weight in model.parameters())
            time_copy()
            before = reset_peak()
            cost = subject(model)
            *means, lag, more_bytes = average([*cost.mean, cost.lag, read_peak_bytes() - before])
            rows[name] = StepCost(Reading(*means), lag), more_bytes
            del model
            gc.collect()
        time_copy()
    copy_s = float(np.median(copies_s))
    described = [describe_cost(name, *row, rows[PLAIN][0], parameters, copy_s) for name, row in rows.items()]
    settings = {"nodes": world.size, "parameters": parameters, "sleep_s": loop.step_s, "steps": loop.steps}
    return {**settings, "transport": world.transport.name, "copy_s": copy_s, "methods": described}


def describe_cost(
    name: str, cost: StepCost, more_bytes: float, plain: StepCost, parameters: int, copy_s: float
) -> dict[str, Any]:
    """Return a method's row of the document. The fields about passes are None unless the method uses streams.

    Args:
        more_bytes: the peak of resident memory above its level before the method ran.
        plain: the cost of the plain loop.
        copy_s: processor seconds to copy one parameter; processor time is reported in copies of the model.
    """
    mean = cost.mean
    copies = (mean.processor_s - plain.mean.processor_s) / parameters / copy_s
    own_copies = (mean.own_thread_s - plain.mean.own_thread_s) / parameters / copy_s
    return {
        "name": name,
        "step_s": mean.wall_s,
        "share_of_steps": plain.mean.wall_s / mean.wall_s,
        "more_models": more_bytes / (4 * parameters),
        "lag_steps": None if name == PLAIN else cost.lag,
        "bytes_per_step": mean.bytes_sent,
        "pass_steps": 1 / mean.passes if mean.passes else None,
        "pass_s": mean.wall_s / mean.passes if mean.passes else None,
        "copies_per_pass": copies / mean.passes if mean.passes else None,
        "own_thread_copies_per_pass": own_copies / mean.passes if mean.passes else None,
    }


def _run_plain(model: SleepingModel) -> StepCost:
    return time_steps(model, model, model.build_optimizer(), range(_PLAIN_STEPS))


def _run_ddp(world: World, epochs: Iterator[int], steps: int, model: SleepingModel) -> StepCost:
    with ddp_group(world, next(epochs)) as averager:
        parallel = DistributedDataParallel(model, gradient_as_bucket_view=True)
        if averager is not None:  # use the other methods' transport, which is faster than gloo's sockets
            parallel.register_comm_hook(None, averager.build_hook())
        cost = time_steps(model, parallel, model.build_optimizer(), range(steps))
        # Were DDP the group's last owner, it would join gloo's threads with Python's lock held, which they may need.
        del parallel
        gc.collect()
        return cost


def _run_wrapped(
    opening: Callable[[], AbstractContextManager[Session]], method: ResolvedMethod, steps: int, model: SleepingModel
) -> StepCost:
    with opening() as session:
        algorithm = to_arguments(method.algorithm)
        topology = to_arguments(method.topology)
        _, optimizer = session.wrap(model, model.build_optimizer(), algorithm=algorithm, topology=topology)
        wrapped = session.find_wrapped(model)

        def read_traffic() -> tuple[float, float]:
            state = getattr(wrapped.replica.state, "mixer", None)
            passes = state.averages / len(state.averaged_s) if isinstance(state, StreamsState) else 0.0
            return wrapped.read_statistics()["bytes_sent"], passes

        return time_steps(model, model, optimizer, optimizer.steps(steps), read_traffic)
