"""The diagnostic `objective`: what training minimizes, on all training samples, and how far it is from the optimum.

With l_s the loss of sample s among N, and lambda the optimizer's `weight_decay`:

    objective            f(x) = 1/N sum_s l_s(x) + lambda/2 ||x||^2, at the averaged model
    suboptimality        f(x) - f(x*)
    distance to optimum  ||x - x*||

The last two need a convex problem, that is, the model `linear` or `logistic`. L-BFGS then finds x* in double precision.
Weight decay that is no part of the gradient, as that of AdamW, is no part of f.
"""

import warnings
from collections.abc import Iterator, Mapping
from dataclasses import replace
from time import perf_counter
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from decentral import config
from decentral.data.dataset import Data, half_mean_squared_error
from decentral.data.sample_loader import Pair
from decentral.errors import Notice
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.results.paired_ratio import to_finite
from decentral.experiment.tasks.objective import flat_parameters
from decentral.experiment.tasks.scoring import TIMEOUT_FACTOR, score
from decentral.experiment.tasks.task import Task
from decentral.interface.double_precision import squared_norm
from decentral.runtime.drivers.driver import Driver

PART_SAMPLES = 1 << 14
"""Samples that are loaded at a time."""
MAX_ITERATIONS = 5000
TOLERANCE = 1e-6
"""Largest norm of the gradient at which a point counts as the optimum."""


class Optimum(NamedTuple):
    """The minimizer of the objective, and its value."""

    x: Tensor  # (d,), float64 on the CPU
    value: float


_optima: dict[tuple[object, ...], Optimum | None] = {}
"""The latest optimum, by its problem, which the methods and seeds of a comparison share."""


class ObjectiveMeter:
    """Measures the objective; each process on the samples of its own nodes, and all of them together."""

    def __init__(self, prepared: PreparedRun, driver: Driver) -> None:
        self._task = prepared.task
        self._driver = driver
        self._decay = _read_weight_decay(prepared.optimizer_factory.example)
        self._optimum = _look_up_optimum(prepared, self._decay)

    def measure(self, module: nn.Module, average: Tensor, nodes: Mapping[int, object]) -> dict[str, float | None]:
        """Return fields of an `Evaluation` for a module that has the parameters `average: (d,)`."""
        began = perf_counter()
        sums = {node: [self._sum_losses(module, node)] for node in nodes}
        rows = self._driver.gather(sums, TIMEOUT_FACTOR * (perf_counter() - began))
        living = self._driver.living_nodes
        loss = sum(rows[node][0] for node in living) / sum(len(self._task.shards[node]) for node in living)
        objective = loss + self._decay / 2 * squared_norm(average)
        fields = {"objective": to_finite(objective)}
        if self._optimum is not None:
            fields["distance_to_optimum"] = to_finite(float((average.cpu().double() - self._optimum.x).norm()))
            if len(living) == len(rows):  # otherwise the objective lacks some samples
                fields["suboptimality"] = to_finite(objective - self._optimum.value)
        return fields

    def _sum_losses(self, module: nn.Module, node: int) -> float:
        task = self._task
        total = 0.0
        for inputs, targets in _load_parts(task, node):
            # Without an encoding, the loss has the units in which it is minimized.
            part = replace(task.data, test_inputs=inputs, test_targets=targets, encoding=None)
            total += len(targets) * score(module, part.with_test_samples_on(task.device), None, task.pass_size).loss
        return total


def _load_parts(task: Task, node: int) -> Iterator[Pair]:
    """Yield a node's training samples in parts, on the CPU."""
    indices = torch.arange(len(task.shards[node]), device="cpu")
    is_in_memory = isinstance(task.data.train_inputs, Tensor)
    for chosen in torch.split(indices, PART_SAMPLES if is_in_memory else task.pass_size):
        yield task.samples(node, chosen)


def _read_weight_decay(optimizer: torch.optim.Optimizer) -> float:
    """Return the factor of the parameters that an optimizer adds to the gradient."""
    options = optimizer.param_groups[0]
    is_torchs = type(optimizer).__module__.startswith("torch.optim.") and type(optimizer).__name__ != "Muon"
    is_decoupled = isinstance(optimizer, torch.optim.AdamW) or options.get("decoupled_weight_decay", False)
    return float(options.get("weight_decay", 0.0)) if is_torchs and not is_decoupled else 0.0


def _look_up_optimum(prepared: PreparedRun, decay: float) -> Optimum | None:
    """Return the optimum of a convex problem; None for other models, and with a notice if it cannot be found."""
    task = prepared.task
    experiment = prepared.experiment
    if not isinstance(experiment.model, config.Linear | config.Logistic) or task.sparsity is not None:
        return None
    if (reason := _explain_unknown_optimum(task.data, decay)) is None:
        shift = (experiment.shift, task.seed, prepared.nodes, experiment.partition) if task.shift else ()
        problem = (task.fingerprint, repr(experiment.model), decay, repr(shift))
        if problem not in _optima:
            _optima.clear()
            _optima[problem] = find_optimum(task, decay)
        if (optimum := _optima[problem]) is not None:
            return optimum
        reason = f"L-BFGS did not find it in {MAX_ITERATIONS:,} iterations"
    warnings.warn(f"the distance to the optimum is not measured, since {reason}", Notice, stacklevel=2)
    return None


def _explain_unknown_optimum(data: Data, decay: float) -> str | None:
    """Return why the optimum of a linear model cannot be searched for; None if it can."""
    if data.is_local or not isinstance(data.train_inputs, Tensor):
        return "no process holds all samples in memory"
    if data.loss not in (torch.nn.functional.cross_entropy, half_mean_squared_error):
        return "the data has a custom loss, which need not be convex"
    if data.classes is not None and not decay:
        return "without `optimizer.weight_decay` a classification loss may have no minimum"
    return None


def find_optimum(task: Task, decay: float) -> Optimum | None:
    """Minimize the objective of a convex task; return None if that does not converge."""
    from scipy.optimize import minimize  # slow to import

    module = task.build_module().cpu().double()
    parameters = list(module.parameters())
    parts = _join_samples(task)
    count = sum(len(targets) for _, targets in parts)

    def differentiate(point: Any) -> tuple[float, Any]:
        x = torch.from_numpy(point)
        nn.utils.vector_to_parameters(x, parameters)
        value = decay / 2 * float(x @ x)
        gradient = decay * x
        for inputs, targets in parts:
            wide_targets = targets.double() if targets.is_floating_point() else targets
            loss = task.data.loss(module(inputs.double()), wide_targets) * (len(targets) / count)
            value += loss.item()
            gradient += nn.utils.parameters_to_vector(torch.autograd.grad(loss, parameters))
        return value, gradient.numpy()

    start = np.zeros(len(flat_parameters(module)))
    options = {"maxiter": MAX_ITERATIONS, "maxcor": 50, "ftol": 0.0, "gtol": 1e-10}
    with torch.enable_grad():
        result = minimize(differentiate, start, jac=True, method="L-BFGS-B", options=options)
    return Optimum(torch.from_numpy(result.x), float(result.fun)) if np.linalg.norm(result.jac) <= TOLERANCE else None


def _join_samples(task: Task) -> list[Pair]:
    """Return all nodes' training samples in a few large parts."""
    if task.shift is not None:
        return [part for node in task.held_nodes for part in _load_parts(task, node)]
    inputs, targets = task.data.tensors[:2]
    return list(zip(torch.split(inputs, PART_SAMPLES), torch.split(targets, PART_SAMPLES), strict=True))
