"""Checks an experiment's `weight_matching` against a method and its task, and applies it.

Weight matching permutes the hidden units of a model so that they line up with another model's before the two are
averaged. It is done either in evaluations only, or also whenever nodes mix their models.
"""

from decentral.algorithms.gossip.matched_averaging import add_matching
from decentral.errors import ConfigError, locate_at
from decentral.experiment.preparation.separate_models import has_averaged_model
from decentral.experiment.tasks.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.nn.weight_matching import WeightMatching

EXAMPLES = 8
"""The largest number of test samples with which a model is traced and its permutations are checked."""


def is_matched(task: Task) -> bool:
    """Whether evaluations match the weights of the nodes' models before averaging them."""
    section = task.local_training.weight_matching
    return section is not None and section.name != "none"


def build_matching(task: Task) -> WeightMatching:
    """Find the permutable units of a task's model; raise ConfigError if there are none."""
    return WeightMatching(task.initial_model, task.data.test_inputs[: min(EXAMPLES, max(task.pass_size, 2))])


def set_up_matching(algorithm: Algorithm, task: Task, name: str) -> Algorithm:
    """Check `weight_matching`, and return the algorithm; for `mixing`, a form that matches models before it mixes.

    Args:
        name: the method's name, for error messages.

    Raises:
        ConfigError: the method or the model cannot be matched.
    """
    section = task.local_training.weight_matching
    if section is None or section.name == "none":
        return algorithm
    if not has_averaged_model(algorithm, task):
        raise ConfigError(
            f"found {name}, whose nodes keep separate models without an average; set weight_matching: none for it",
            section.path,
        )
    if algorithm.model_walks:
        raise ConfigError(
            f"found {name}, whose nodes add up their tokens before they could be matched; set weight_matching: none",
            section.path,
        )
    sparsity = task.local_training.sparsity
    if sparsity is not None and sparsity.name == "core":
        raise ConfigError(
            "found sparsity: core, which selects units by their position, and weight matching permutes them; remove "
            "one of the two",
            section.path,
        )
    if section.name == "mixing" and getattr(sparsity, "gossip", None) == "mask":
        raise ConfigError(
            "found gossip: mask, but weight_matching: mixing needs whole models; use gossip: dense, or "
            "weight_matching: evaluation",
            section.path,
        )
    with locate_at(section.path):
        matching = build_matching(task)
        if algorithm.uses_torch_ddp or section.name == "evaluation":  # DDP averages gradients at equal models
            return algorithm
        return add_matching(algorithm, matching, name, "set weight_matching: evaluation for it")
