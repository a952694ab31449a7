"""Resolves an experiment's `ranks_per_node`, and refuses the settings that need nodes of a single rank.

A rank is one process of a node. The value "host" stands for all processes that a launcher starts on a host.
"""

import warnings

from decentral.config import Experiment
from decentral.errors import ConfigError, Notice
from decentral.experiment.tasks.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.runtime.launch.launchers.detection import LaunchedRank
from decentral.runtime.launch.nodes.counting import count_ranks_per_node
from decentral.runtime.multirank.share import check_method_takes_shares

_KEY = ("ranks_per_node",)


def count_node_ranks(experiment: Experiment, launched: LaunchedRank | None) -> int:
    """Return the number of ranks of each node.

    Raises:
        ConfigError: `ranks_per_node` is "host", but no launcher has started this process.
    """
    if experiment.ranks_per_node == "host" and launched is None:
        raise ConfigError('found "host" without a launcher; give the number, such as -s ranks_per_node=2', _KEY)
    return count_ranks_per_node(experiment.ranks_per_node, launched)


def assume_node_ranks(experiment: Experiment) -> int:
    """Return the number of ranks of each node for a prediction. Without a launcher, "host" counts as 1."""
    if isinstance(experiment.ranks_per_node, int):
        return experiment.ranks_per_node
    warnings.warn(
        'ranks_per_node: "host" counts as 1 in a prediction; give the number, such as -s ranks_per_node=8', Notice, 2
    )
    return 1


def refuse_several_ranks(experiment: Experiment, subject: str) -> None:
    """Raise ConfigError if nodes have several ranks. `subject` names the feature that does not support them."""
    if experiment.ranks_per_node != 1:
        raise ConfigError(f"{subject} needs one rank per node; remove this setting, or use -s ranks_per_node=1", _KEY)


def check_node_ranks(experiment: Experiment, algorithm: Algorithm, name: str, task: Task) -> None:
    """Raise ConfigError if nodes have several ranks, but the method or the task cannot be divided among them.

    Args:
        name: the method's name, for messages.
    """
    if experiment.ranks_per_node == 1:
        return
    if not algorithm.uses_torch_ddp:
        check_method_takes_shares(algorithm)
    needs_one_rank = {
        name: algorithm.needs_samples or algorithm.has_server,
        f"{name} with `survive`": algorithm.uses_torch_ddp and experiment.transport.survive,
        "adaptive_batch": task.batch_policy is not None,
        "sparsity": task.sparsity is not None,
        "a list of models": bool(task.groups),
    }
    for subject, is_used in needs_one_rank.items():
        if is_used:
            refuse_several_ranks(experiment, subject)
