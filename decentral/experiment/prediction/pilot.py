"""Runs the pilot of `decentral explain --refine`: a simulation that records the norms of its gradients.

A refined schedule of learning rates is computed from these norms.
"""

from collections import defaultdict
from dataclasses import dataclass, field, fields, replace
from functools import partial

import numpy as np
import torch
from torch import Tensor

from decentral.config.signatures import read_signature
from decentral.errors import ConfigError
from decentral.experiment.comparison.tuning import Progress
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import Objective
from decentral.experiment.tasks.optimizer import find_stepping_class
from decentral.experiment.tasks.task import Task
from decentral.optim.batch_scaling import find_scaling_rule
from decentral.optim.schedules import POWERS, Norm


@dataclass(frozen=True, eq=False)
class _PilotTask(Task):
    """A task whose nodes record the norm of each gradient, raised to `power`, in `recorded` by step."""

    power: int = 2
    recorded: dict[int, list[float]] = field(default_factory=lambda: defaultdict(list))

    def build_objective(self, node: int) -> Objective:
        objective = super().build_objective(node)

        def record(gradient: Tensor) -> None:
            if self.sparsity is not None and not self.sparsity.updates_statistics(objective.step):
                return  # steps of a sparse core alternate with steps of the full network, and their norms differ
            self.recorded[objective.step].append(float(torch.linalg.vector_norm(gradient, self.power)) ** self.power)

        objective.on_gradient = record
        return objective


def choose_norm(prepared: PreparedRun) -> Norm:
    """Return l1 if a method scales each coordinate of its steps as Adam does, else l2."""
    _, kind = find_stepping_class(prepared.method.optimizer)
    is_adaptive = find_scaling_rule(kind) == "sqrt" or "betas" in read_signature(kind).parameters
    return "l1" if is_adaptive or prepared.method.has_own_adam else "l2"


def run_pilot(prepared: PreparedRun, norm: Norm, progress: Progress) -> list[float]:
    """Simulate a method, and return one gradient norm for each round.

    The nodes' l1 norms are combined by their mean, and l2 norms by their root mean square. Asynchronous nodes count
    their own steps. Rounds in which no node computes a gradient are interpolated.

    Raises:
        ConfigError: the method cannot be a pilot.
        DivergedError: a loss is not finite.
    """
    _check_pilot(prepared)
    task_fields = {entry.name: getattr(prepared.task, entry.name) for entry in fields(Task)}
    task = _PilotTask(**task_fields, power=POWERS[norm])
    report = partial(progress, "pilot")
    simulate(replace(prepared, task=task, diagnostics=frozenset()).report_rounds(report), report)
    steps = sorted(task.recorded)
    if len(steps) < 2:
        raise ConfigError(f"found gradients in {len(steps)} of the pilot's rounds; required: at least 2", ("rounds",))
    norms = [np.mean(task.recorded[step]) ** (1 / task.power) for step in steps]
    return [float(value) for value in np.interp(range(prepared.training_schedule.rounds), steps, norms)]


def _check_pilot(prepared: PreparedRun) -> None:
    """Refuse DDP, private methods and timed runs, which cannot serve as a pilot."""
    section = prepared.method.algorithm
    if prepared.algorithm.needs_real_processes:
        raise ConfigError(
            "the pilot run is simulated, and DDP cannot be simulated; refine with -s algorithm=allreduce", section.path
        )
    if prepared.algorithm.is_private:
        problem = (
            "a refined learning-rate schedule leaks information on exact gradients, which the privacy guarantee of "
            f"{section.name} does not cover"
        )
        raise ConfigError(f"{problem}; use linear, or refine with another method on public data", section.path)
    if prepared.is_timed:
        problem = (
            "a learning-rate schedule counts steps, not seconds; for the pilot run, remove duration_s and give rounds"
        )
        raise ConfigError(problem, ("duration_s",))
