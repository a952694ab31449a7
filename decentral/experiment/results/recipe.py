"""The settings by which a method steps, recorded so that a verdict can say where two methods differ in more."""

from statistics import mean
from typing import TYPE_CHECKING

from decentral.experiment.results.document import Document

if TYPE_CHECKING:
    from decentral.experiment.setup.preparation import PreparedRun

_ACCUMULATING = ("allreduce", "ddp", "powersgd")
"""Methods whose `every` counts the minibatches of one step."""


class Recipe(Document):
    """Optimizer, momentum and batch of a method."""

    optimizer: str
    """Class of the local optimizer, such as `SGD`."""
    lr: float
    momentum: float
    """That of the optimizer, Adam's first beta, or the method's own, whichever is larger."""
    outer_momentum: float
    """Momentum on the way between two averages."""
    batch_size: float
    """Samples of a node in one step of its optimizer, at the beginning; the mean over the nodes."""
    grows_batch: bool


def read_recipe(prepared: "PreparedRun") -> Recipe:
    """Return the recipe of a run, with the defaults of its optimizer and its method."""
    section = prepared.method.stepping_algorithm
    group = prepared.optimizer_factory.example.param_groups[0]
    optimizer_momentum = group.get("momentum") or group.get("betas", [0.0])[0] or 0.0
    momentum, outer_momentum = prepared.algorithm.stepping_method.read_momenta(float(optimizer_momentum))
    sizes = prepared.experiment.batch_size
    minibatches = getattr(section, "every", 1) if section.name in _ACCUMULATING else 1
    return Recipe(
        optimizer=prepared.method.optimizer.name.rpartition(".")[2],
        lr=prepared.method.optimizer.lr,
        momentum=momentum,
        outer_momentum=outer_momentum,
        batch_size=minibatches * (mean(sizes) if isinstance(sizes, list) else sizes),
        grows_batch=prepared.task.batch_policy is not None,
    )
