"""An ordinary PyTorch training loop, with or without `decentral.wrap`, for the benchmarks of steps and memory."""

import gc
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from typing import Any

from torch import nn
from torch.optim import Optimizer

from decentral.config import Experiment
from decentral.config.options import MethodSection
from decentral.config.resolved_methods import ResolvedMethod, has_survival
from decentral.config.section import Section
from decentral.experiment.benchmarks.baselines import Step
from decentral.experiment.comparison.run_worlds import add_survival
from decentral.experiment.loops.ddp import ddp_group
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World

UNWRAPPED = "own loop, not wrapped"


def select_wrapped(prepared: Sequence[PreparedRun]) -> dict[str, PreparedRun]:
    """Return the runs to time in a wrapped loop, by subject name: the first of each algorithm with gossip rounds."""
    first: dict[str, PreparedRun] = {}
    for run in prepared:
        is_gossip = run.experiment_topology is not None and not run.is_asynchronous
        if is_gossip and run.steps_per_round == run.nodes:
            first.setdefault(run.method.algorithm.name, run)
    return {f"own loop, {run.label}": run for run in first.values()}


def build_own_loop(prepared: PreparedRun, node: int, session: Session | None = None) -> Step:
    """Build the step of an ordinary loop; with a session, model and optimizer are wrapped with the run's method.

    Raises:
        ConfigError: `wrap` refuses the method.
    """
    return build_step(prepared, node, *build_model_and_optimizer(prepared, session))


def build_model_and_optimizer(prepared: PreparedRun, session: Session | None = None) -> tuple[nn.Module, Optimizer]:
    """Build a new model and optimizer for the run's task; with a session, wrap them with the run's method."""
    model = prepared.task.build_module()
    factory = prepared.optimizer_factory
    optimizer = factory.constructor(model.parameters(), **factory.options)
    if session is None:
        return model, optimizer
    algorithm = to_arguments(prepared.method.algorithm)
    topology = to_arguments(prepared.method.topology)
    return session.wrap(model, optimizer, algorithm=algorithm, topology=topology, seed=prepared.task.seed)


def build_step(prepared: PreparedRun, node: int, model: nn.Module, optimizer: Optimizer) -> Step:
    """Build the step of a loop with this model and optimizer."""
    task = prepared.task
    batches = task.build_batches(node)

    def step(_round: int) -> None:
        inputs, targets = batches.next()
        optimizer.zero_grad()
        with task.precision.autocast(inputs.device):
            loss = task.data.loss(model(inputs), targets)
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()

    return step


def to_arguments(section: Section) -> dict[str, Any]:
    """Convert a config section to the mapping that `wrap` takes: its name and the options that were set."""
    return section.model_dump(include={"name"}) | section.model_dump(exclude_unset=True)


@contextmanager
def open_session(
    world: World, epochs: Iterator[int], experiment: Experiment, method: ResolvedMethod
) -> Iterator[Session]:
    """Yield a session in which to wrap a method, with torch's default process group if the method runs by DDP."""
    uses_ddp = isinstance(method.algorithm, MethodSection) and method.algorithm.method.uses_torch_ddp
    if has_survival(experiment, method):
        world = add_survival(world.separate(f"session/{next(epochs)}"))
        uses_ddp = False
    with ddp_group(world, next(epochs), has_averager=False) if uses_ddp else nullcontext():
        with closing(Session(world, epochs)) as session:
            yield session
        gc.collect()  # were DDP the group's last owner, it would join gloo's threads with Python's lock held
