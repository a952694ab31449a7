"""Selects a model of a run folder, with weight matching before an average if the user or the run asks for it."""

import json
import warnings
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from decentral.errors import ConfigError
from decentral.experiment.exporting.export import RunModels, load_run_models, select_model
from decentral.experiment.local_training.weight_matching import build_matching
from decentral.experiment.results.recorded_experiment import restore_experiment
from decentral.experiment.training.task import build_task
from decentral.nn.weight_matching import WeightMatching
from decentral.runtime.averaged_model import StateDict


def load_model(
    run: Path, checkpoint: str | None, which: str, *, weight_matching: bool = False
) -> tuple[StateDict, Mapping[str, str]]:
    """Load a model and its metadata as `select_model` does; an average is matched if the run's evaluations were.

    Args:
        weight_matching: match in any case.

    Raises:
        ConfigError: there is no such model, it is no average of nodes' models, or it has nothing to permute.
    """
    if weight_matching and which != "average":
        raise ConfigError(f"found weight matching for model {which}; it precedes an average: leave one of the two out")
    source = load_run_models(run, checkpoint)
    moved = source.last_evaluation.moved_units
    if which != "average" or not source.last_evaluation.has_averaged_model or (moved is None and not weight_matching):
        return select_model(source, which)
    if moved is None and (source.has_hub or source.model_walks):
        owner = "its hub or server" if source.has_hub else "its tokens"
        raise ConfigError(
            f"found weight matching for a run whose model is that of {owner}, and no mean of the nodes'; leave it out"
        )
    if moved is None or source.read_averaged_model is None:
        source, moved = _match_nodes(source, _rebuild_matching(run, was_matched=moved is not None))
    model, metadata = select_model(source, which)
    return model, {**metadata, "weight_matching": "true", "moved_units": f"{moved:.6g}"}


def _match_nodes(source: RunModels, matching: WeightMatching) -> tuple[RunModels, float]:
    """Return the models in the order of the first one's units, and the share of the others' units that moved."""
    first, *others = source.last_evaluation.living_nodes
    reference = source.read_model(first)
    permutations = {node: matching.match(source.read_model(node), reference) for node in others}

    def read_model(node: int) -> StateDict:
        return matching.permute(source.read_model(node), permutations.get(node, {}))

    moved = sum(map(matching.count_moved, permutations.values())) / (max(len(others), 1) * matching.unit_count)
    return replace(source, read_model=read_model, read_averaged_model=None), moved


def _rebuild_matching(run: Path, *, was_matched: bool) -> WeightMatching:
    path = run / "config.json"
    try:
        experiment = restore_experiment(settings := json.loads(path.read_bytes()))
        with warnings.catch_warnings(action="ignore"):  # the run gave the same warnings
            task = build_task(experiment, experiment.seeds[0])
    except (OSError, ValueError, KeyError, ConfigError) as error:
        raise ConfigError(f"{path}: weight matching needs the run's module and data: {error}") from error
    if not was_matched and (sparsity := settings.get("sparsity")) and sparsity["name"] != "none":
        raise ConfigError(
            f"found a run with sparsity: {sparsity['name']}, which a mean of its nodes' final models would not have; "
            "leave weight matching out, or train with weight_matching: evaluation"
        )
    return build_matching(task)
