"""Sets up a differentially private method for a run: calibrates its noise, and refuses tasks that it cannot train.

The functions accept any algorithm, and change nothing for an algorithm that is not private.
"""

import warnings
from collections.abc import Callable
from dataclasses import replace
from typing import cast

from decentral.algorithms.private.clipped_sum import compute_sample_gradients
from decentral.algorithms.private.private_method import PrivateMethod
from decentral.config import Experiment, TableFile
from decentral.config.resolved_methods import ResolvedMethod
from decentral.errors import ConfigError, Notice, locate_at
from decentral.experiment.preparation.privacy_leaks import EXACT_DIAGNOSTICS, list_leaks
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.tasks.loss_weights import is_weighted_mean
from decentral.experiment.tasks.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.patches.torch_names import BatchNormBase


def get_private_method(algorithm: Algorithm) -> PrivateMethod | None:
    """Return the algorithm as a `PrivateMethod` if it is differentially private, and otherwise None."""
    return cast(PrivateMethod, algorithm) if algorithm.is_private else None


def set_up_privacy(algorithm: Algorithm, method: ResolvedMethod, experiment: Experiment, task: Task) -> Algorithm:
    """Return a private algorithm with its noise calibrated for this run. Other algorithms are returned unchanged.

    Raises:
        ConfigError: the options contradict each other, single samples have no gradients, or a setting would void the
            method's `epsilon`.
    """
    if (private := get_private_method(algorithm)) is None:
        return algorithm
    section = method.algorithm
    samples = [len(shard) for shard in task.shards]
    with locate_at(section.path):
        calibrated = private.for_run(experiment.rounds, samples, task.batch_sizes)
    _check_task(task, section.name)
    leak = next(list_leaks(calibrated, experiment, task.data, select_diagnostics(algorithm, experiment)), None)
    if leak is not None and calibrated.epsilon is not None:
        with locate_at(section.path):
            raise leak.to_error()
    is_batch_size_given = section is experiment.algorithm and "batch_size" in experiment.model_fields_set
    if is_batch_size_given and calibrated.batch_sizes != tuple(map(min, samples, task.batch_sizes)):
        text = (
            f"batch_size does not affect the result of {section.name}, which uses all samples in each step; it only "
            "sets how many are processed at once"
        )
        warnings.warn(text, Notice, stacklevel=2)
    return calibrated


def _check_task(task: Task, name: str) -> None:
    """Raise ConfigError if the private method `name` cannot train a task, and warn if it would change the loss."""
    if task.data.stream is not None:
        raise ConfigError(f"found a stream; {name} draws from all samples: use a data set with a length", ("data",))
    if task.precision.name in ("bf16", "fp16"):
        raise ConfigError(
            f"found {task.precision.name}; {name} does not support mixed precision: remove this setting", ("precision",)
        )
    for layer in task.initial_model.modules():
        if isinstance(layer, BatchNormBase) or getattr(layer, "track_running_stats", False):
            raise ConfigError(
                f"found {type(layer).__name__}, whose batch statistics are neither clipped nor noised, so {name} "
                "would not be private; use GroupNorm or LayerNorm",
                ("model",),
            )
    # Try a batch of two samples, so that a model without per-sample gradients fails before the run.
    small = replace(task, device_name="cpu", batch_sizes=(2,) * len(task.shards))
    objective = small.build_objective(task.held_nodes[0])
    compute_sample_gradients(objective, small.initial_vector(), objective.next_batch())
    if not is_weighted_mean(objective.module, task.data):
        warnings.warn(
            f"{name} trains on per-sample losses, but the batch loss is neither their mean nor their class-weighted "
            "mean, so it minimizes a different loss than other methods; use a mean over samples",
            stacklevel=2,
        )


def select_diagnostics(algorithm: Algorithm, experiment: Experiment) -> frozenset[str]:
    """Return the names of the diagnostics that a run measures.

    Unless the experiment lists them, sites measure none, since they would send what training does not need. A private
    method then leaves out those that read training samples.
    """
    names = frozenset(experiment.diagnostics)
    if "diagnostics" in experiment.model_fields_set:
        return names
    if isinstance(experiment.data, TableFile) and experiment.data.is_local:
        return frozenset()
    return names.difference(EXACT_DIAGNOSTICS) if algorithm.is_private else names


def omit_withheld_loss(algorithm: Algorithm, observe: Callable[[Evaluation], None]) -> Callable[[Evaluation], None]:
    """Wrap `observe` so that a private method's evaluations have no training loss.

    The steps of a private method return 0 in place of the loss. For other methods, `observe` is returned unchanged.
    """
    if get_private_method(algorithm) is None:
        return observe
    return lambda row: observe(row.model_copy(update={"loss": None}))
