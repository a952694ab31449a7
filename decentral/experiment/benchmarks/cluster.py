"""`decentral bench cluster`: the share of a plain loop's steps that each method keeps on the job's network.

The same ranks train `SleepingLayers` without communication, with each of the experiment's methods, and with the package
decent-dp. `ddp` is torch's DistributedDataParallel; all other methods run by `wrap`. A further row adds `tree_hook` to
DDP. Unless a method sets `bucket_mb`, DDP has a bucket for each layer.

In each repetition every row has a turn, in rotated order and with the same sleeps. A turn builds its loop anew and
closes it, since streams would go on sending during the turns of others. Its timed steps follow its first ones without
a pause, so as much communication is under way at their beginning as at their end.
"""

import gc
from collections.abc import Callable, Collection, Iterable
from contextlib import closing, nullcontext
from dataclasses import asdict, dataclass, replace
from functools import partial
from importlib.util import find_spec
from itertools import count
from math import ceil, sqrt
from random import Random
from statistics import fmean, median
from time import perf_counter
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, Optimizer

from decentral.config import Experiment
from decentral.config.resolved_methods import ResolvedMethod, resolve_methods
from decentral.config.section import Section
from decentral.experiment.benchmarks.baselines import Step, wrap_in_decent_dp
from decentral.experiment.benchmarks.large import PLAIN
from decentral.experiment.benchmarks.large_model import LayerSleep
from decentral.experiment.benchmarks.own_loop import open_session, to_arguments
from decentral.experiment.benchmarks.step_subjects import check_only
from decentral.experiment.loops.ddp import ddp_group
from decentral.experiment.results.run_folder import collect_versions, read_network
from decentral.experiment.run import experiment_digest
from decentral.integrations.tree_hook import TreeState, tree_hook
from decentral.primitives.warm_up import expect_timing
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.launch.driver_building import build_driver
from decentral.runtime.launch.world import World
from decentral.runtime.trees.meter import FIRST_REVIEW

DECENT_DP = "decent-dp"
TREE_HOOK = "tree_hook"
_SCRIPTS = {
    PLAIN: "no communication",
    TREE_HOOK: "torch's DDP, with model.register_comm_hook(TreeState(), tree_hook)",
    DECENT_DP: "the package decent-dp",
}
_UNTIMED_EXCHANGES = 3  # DDP forms its buckets after the first, and PowerSGD begins with the third
_UNTIMED_STEPS = {"streaming": 12, "tree-allreduce": FIRST_REVIEW}  # they measure their links; streams then fill them
LAYERS = 12


class SleepingLayers(nn.Module):
    """A residual network of `LAYERS` square matrices, which draws its own input and returns its loss.

    Args:
        parameters: approximate number of parameters in total.
        step_s: mean seconds for which a forward and a backward pass sleep together.
        jitter: standard deviation of the logarithm of those seconds.
        seed: of inputs and sleeps. The initial weights are always the same.

    Attributes:
        layer_mb: size of one layer in MiB.
    """

    def __init__(self, parameters: int, step_s: float, jitter: float, seed: int) -> None:
        super().__init__()
        self._width = compute_width(parameters)
        self._step_s = step_s
        self._jitter = jitter
        self._sleeps = Random(seed)
        self._inputs = torch.Generator().manual_seed(seed)
        matrix = torch.randn(self._width, self._width, generator=torch.Generator().manual_seed(0), device="cpu")
        self.layers = nn.ModuleList(nn.ParameterList([matrix / sqrt(self._width)]) for _ in range(LAYERS))
        self.layer_mb = matrix.nbytes / 2**20

    def forward(self, device: torch.device) -> Tensor:
        step_s = self._step_s * self._sleeps.lognormvariate(-(self._jitter**2) / 2, self._jitter)
        signal = torch.randn(1, self._width, generator=self._inputs, device="cpu").to(device)
        for weight in self.parameters():
            change = LayerSleep.apply(signal @ weight, None, step_s / LAYERS)  # type: ignore[no-untyped-call]
            signal = signal + change / LAYERS
        return signal.square().mean()


def compute_width(parameters: int) -> int:
    """Return the width of the layers of a model with about this number of parameters."""
    return round(sqrt(parameters / LAYERS))


def build_sgd(parameters: Iterable[Tensor]) -> Optimizer:
    """Return the optimizer of all rows."""
    return SGD(parameters, lr=0.01, momentum=0.9)


@dataclass(frozen=True)
class ClusterLoop:
    """Settings of the training loop that all rows run.

    Args:
        parameters, step_s, step_jitter: of `SleepingLayers`.
        steps: timed steps of a turn; rounded up to a multiple of a method's `every`.
        repetitions: turns of each row.
    """

    parameters: int
    step_s: float
    step_jitter: float
    steps: int
    repetitions: int


def select_rows(experiment: Experiment, only: Collection[str]) -> list[str]:
    """Return the names of the rows to time: the plain loop, and those in `only` or else all.

    Raises:
        ConfigError: a name in `only` is not the name of a row.
    """
    names = [PLAIN, *(method.label for method in resolve_methods(experiment))]
    if experiment.transport.emulate is None:  # these two send over torch's own groups, which are not slowed
        names.append(TREE_HOOK)
        # Its one-peer graph needs a power of two.
        if find_spec("decent_dp") is not None and experiment.nodes > 1 and experiment.nodes.bit_count() == 1:
            names.append(DECENT_DP)
    check_only(only, names)
    return [name for name in names if not only or name in (PLAIN, *only)]


def bench_cluster(
    world: World, experiment: Experiment, loop: ClusterLoop, names: list[str], report: Callable[[str], None]
) -> dict[str, Any]:
    """Time some rows on this rank; return a document with the means of all ranks.

    Args:
        names: from `select_rows`.
        report: called before each turn with a line on the progress.

    Raises:
        ConfigError: `wrap` refuses a method.
    """
    world = replace(world, on_linked=None)
    expect_timing()
    timer = _LoopTimer(world, experiment, loop.steps)
    turns: dict[str, Callable[[SleepingLayers], float]] = {
        PLAIN: timer.time_plain,
        TREE_HOOK: timer.time_tree_hook,
        DECENT_DP: timer.time_decent_dp,
    }
    scripts = {**_SCRIPTS}
    for method in resolve_methods(experiment):
        scripts[method.label] = _describe_script(method)
        turns[method.label] = partial(timer.time_ddp if method.algorithm.name == "ddp" else timer.time_wrapped, method)
    times_s: dict[str, list[float]] = {name: [] for name in names}
    with closing(build_driver(world, None, experiment_digest(experiment), 0)) as driver:
        for repetition in range(loop.repetitions):
            first = repetition % len(names)
            for name in names[first:] + names[:first]:
                report(f"repeat {repetition + 1} of {loop.repetitions}: {name}")
                seed = repetition * world.size + world.rank
                model = SleepingLayers(loop.parameters, loop.step_s, loop.step_jitter, seed)
                own_s = turns[name](model.to(world.compute_device))
                del model
                gc.collect()
                of_ranks = driver.gather({world.rank: [own_s]}, world.transport.timeout_s)
                times_s[name].append(fmean(seconds for (seconds,) in of_ranks))
    lab = read_network()
    return {
        **asdict(loop),
        "parameters": LAYERS * compute_width(loop.parameters) ** 2,
        "nodes": world.size,
        "transport": world.transport.name,
        "network": None if lab is None else lab.model_dump(),
        "versions": collect_versions(),
        "methods": [describe_turns(name, times_s[name], times_s[PLAIN]) | {"script": scripts[name]} for name in names],
    }


def _describe_script(method: ResolvedMethod) -> str:
    """Return the call by which a script gets a row's method."""
    sections: dict[str, Section] = {"algorithm": method.algorithm}
    if method.algorithm.name != "ddp":
        sections["topology"] = method.topology
    values = {key: to_arguments(section) for key, section in sections.items()}
    arguments = (f"{key}={value if len(value) > 1 else value['name']!r}" for key, value in values.items())
    return f"wrap(model, optimizer, {', '.join(arguments)})"


def describe_turns(name: str, steps_s: list[float], plain_steps_s: list[float]) -> dict[str, Any]:
    """Return a row of the document from its seconds per step in each repetition, and those of the plain loop."""
    shares = [plain_s / step_s for plain_s, step_s in zip(plain_steps_s, steps_s, strict=True)]
    return {"name": name, "step_s": median(steps_s), "share_of_steps": median(shares), "shares": shares}


def _fit_buckets(options: Any, model: SleepingLayers) -> Any:
    """Return a method's section with a bucket for each layer, if the method has buckets and does not set their size."""
    if "bucket_mb" not in type(options).model_fields.keys() - options.model_fields_set:
        return options
    return options.model_copy(update={"bucket_mb": model.layer_mb / 2})  # a bucket is closed by the layer that fills it


class _LoopTimer:
    """Runs this rank's turns. Each `time_` method trains a new model, and returns its seconds per minibatch."""

    def __init__(self, world: World, experiment: Experiment, steps: int) -> None:
        self._world = world
        self._experiment = experiment
        self._device = world.compute_device
        self._steps = steps
        self._epochs = count(1)

    def time_plain(self, model: SleepingLayers) -> float:
        optimizer = build_sgd(model.parameters())
        return self._time_steps(lambda _: self._take_step(model, optimizer))

    def time_wrapped(self, method: ResolvedMethod, model: SleepingLayers) -> float:
        algorithm = to_arguments(_fit_buckets(method.algorithm, model))
        topology = to_arguments(method.topology)
        untimed = _UNTIMED_STEPS.get(method.algorithm.name, _UNTIMED_EXCHANGES)
        every = getattr(method.algorithm, "every", 1)
        with open_session(self._world, self._epochs, self._experiment, method) as session:
            _, optimizer = session.wrap(model, build_sgd(model.parameters()), algorithm=algorithm, topology=topology)
            return self._time_steps(lambda _: self._take_step(model, optimizer), every, untimed)

    def time_ddp(self, method: ResolvedMethod, model: SleepingLayers) -> float:
        options = _fit_buckets(method.algorithm, model)
        communication = DDPCommunication(options, (), next(model.parameters()).dtype, self._world.size)
        with ddp_group(self._world, next(self._epochs)) as communication.averager:
            step_s = self._time_accumulation(communication, model)
            # Were DDP the group's last owner, it would join gloo's threads with Python's lock held.
            gc.collect()
        return step_s

    def _time_accumulation(self, communication: DDPCommunication, model: SleepingLayers) -> float:
        parallel = communication.build(model, gradient_as_bucket_view=True)
        optimizer = build_sgd(model.parameters())

        def step(round: int) -> None:
            accumulates = (round + 1) % communication.every
            with parallel.no_sync() if accumulates else nullcontext():
                self._take_step(parallel, None if accumulates else optimizer)

        step_s = self._time_steps(step, communication.every)
        communication.wait_for_callbacks()
        return step_s

    def time_tree_hook(self, model: SleepingLayers) -> float:
        with ddp_group(self._world, next(self._epochs), has_averager=False):
            step_s = self._time_hooked_ddp(model)
            gc.collect()  # as in `time_ddp`
        return step_s

    def _time_hooked_ddp(self, model: SleepingLayers) -> float:
        parallel = DistributedDataParallel(model, bucket_cap_mb=model.layer_mb / 2, gradient_as_bucket_view=True)
        parallel.register_comm_hook(TreeState(), tree_hook)
        optimizer = build_sgd(model.parameters())
        return self._time_steps(lambda _: self._take_step(parallel, optimizer), untimed=FIRST_REVIEW)

    def time_decent_dp(self, model: SleepingLayers) -> float:
        with ddp_group(self._world, next(self._epochs)):
            # Its bucket is closed before the layer that would exceed it.
            parallel, finish = wrap_in_decent_dp(
                model, build_sgd, "one-peer-exp", bucket_size_in_mb=1.5 * model.layer_mb
            )
            step_s = self._time_steps(lambda _: self._take_step(parallel, None))  # its hooks step the optimizers
            finish()
        return step_s

    def _take_step(self, model: nn.Module, optimizer: Optimizer | None) -> None:
        loss = model(self._device)
        loss.backward()
        if optimizer is not None:
            optimizer.step()
            optimizer.zero_grad()
        # Without this, a GPU would wait for the network during the next sleeps. Transfers on other streams go on.
        loss.item()

    def _time_steps(self, step: Step, every: int = 1, untimed: int = _UNTIMED_EXCHANGES) -> float:
        """Return the seconds per step over whole periods of `every` steps, after `untimed` such periods."""
        first = untimed * every
        timed = ceil(self._steps / every) * every
        for round in range(first):
            step(round)
        began_s = perf_counter()
        for round in range(first, first + timed):
            step(round)
        return (perf_counter() - began_s) / timed
