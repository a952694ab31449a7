"""Reads from a prepared run the settings by which its method steps."""

from statistics import mean

from decentral.config import Algorithm, MethodSection
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.results.recipe import Recipe
from decentral.runtime.momenta import read_momenta


def read_recipe(prepared: PreparedRun) -> Recipe:
    """Return the recipe of a run, with the defaults of its optimizer and its method."""
    section = prepared.method.stepping_algorithm
    momentum, outer_momentum = read_momenta(prepared.algorithm, prepared.optimizer_factory.example)
    sizes = prepared.experiment.batch_size
    minibatches = getattr(section, "every", 1) if _accumulates_gradients(section) else 1
    return Recipe(
        optimizer=prepared.method.optimizer.name.rpartition(".")[2],
        lr=prepared.method.optimizer.lr,
        momentum=momentum,
        outer_momentum=outer_momentum,
        batch_size=minibatches * (mean(sizes) if isinstance(sizes, list) else sizes),
        grows_batch=prepared.task.batch_policy is not None,
    )


def _accumulates_gradients(section: Algorithm) -> bool:
    """Whether a method averages gradients, so that its `every` counts the minibatches of one step."""
    if not isinstance(section, MethodSection):
        return False
    method = section.method
    return bool(method.uses_torch_ddp or getattr(method, "averages_gradients", False))
