"""Select a model of a run folder, with weight matching before an average if the user or the run asks for it.

Weight matching permutes the hidden units of each node's model to fit the first node's, without changing its function.
"""

import warnings
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from decentral.errors import ConfigError
from decentral.experiment.exporting.export import RunModels, load_run_models, select_model
from decentral.experiment.preparation.local_settings.weight_matching import build_matching
from decentral.experiment.results.recorded_experiment import restore_experiment
from decentral.experiment.results.run_folder import read_run_settings
from decentral.experiment.tasks.task import build_task
from decentral.nn.weight_matching import WeightMatching
from decentral.runtime.averaged_model import StateDict


def load_model(
    run: Path, checkpoint: str | None, which: str, *, weight_matching: bool = False
) -> tuple[StateDict, Mapping[str, str]]:
    """Load a model and its metadata as `select_model` does, with weight matching if the run's evaluations used it.

    Args:
        run: the run folder.
        checkpoint: name of a checkpoint; None for the run's latest models.
        which: `average`, `best` or `node=3`.
        weight_matching: match the models before averaging them, even if the run did not.

    Raises:
        ConfigError: there is no such model; or weight matching is asked for a model that is not an average of the
            nodes' models, or that has no units to permute.
    """
    if weight_matching and which != "average":
        raise ConfigError(
            f"found weight matching for model {which}; it applies only to the averaged model, so omit one of the two"
        )
    source = load_run_models(run, checkpoint)
    moved_share = source.last_evaluation.moved_units
    was_matched = moved_share is not None
    is_average = which == "average" and source.last_evaluation.has_averaged_model
    if not is_average or not (was_matched or weight_matching):
        return select_model(source, which)
    if not was_matched and (source.has_hub or source.model_walks):
        owner = "its parameter server" if source.has_hub else "its tokens"
        raise ConfigError(
            f"found weight matching for a run whose model comes from {owner}, not from averaging the nodes' models; "
            "omit weight matching"
        )
    if not was_matched or source.read_averaged_model is None:
        source, moved_share = _match_nodes(source, _rebuild_matching(run, was_matched=was_matched))
    model, metadata = select_model(source, which)
    return model, {**metadata, "weight_matching": "true", "moved_units": f"{moved_share:.6g}"}


def _match_nodes(source: RunModels, matching: WeightMatching) -> tuple[RunModels, float]:
    """Return the models with their units permuted to fit the first node's, and the share of units that moved."""
    first, *others = source.last_evaluation.living_nodes
    reference = source.read_model(first)
    permutations = {node: matching.match(source.read_model(node), reference) for node in others}

    def read_model(node: int) -> StateDict:
        return matching.permute(source.read_model(node), permutations.get(node, {}))

    moved_count = sum(map(matching.count_moved, permutations.values()))
    moved_share = moved_count / (max(len(others), 1) * matching.unit_count)
    return replace(source, read_model=read_model, read_averaged_model=None), moved_share


def _rebuild_matching(run: Path, *, was_matched: bool) -> WeightMatching:
    """Build the weight matching for a run's model, which needs the run's module and data."""
    path = run / "config.json"
    try:
        settings = read_run_settings(run)
        experiment = restore_experiment(settings)
        with warnings.catch_warnings(action="ignore"):  # the run gave the same warnings
            task = build_task(experiment, experiment.seeds[0])
    except (OSError, ValueError, KeyError, ConfigError) as error:
        raise ConfigError(f"{path}: weight matching needs the run's module and data: {error}") from error
    sparsity = settings.get("sparsity")
    if not was_matched and sparsity and sparsity["name"] != "none":
        raise ConfigError(
            f"found a run with sparsity: {sparsity['name']}, which averaging the nodes' final models would not "
            "preserve; omit weight matching, or train with weight_matching: evaluation"
        )
    return build_matching(task)
