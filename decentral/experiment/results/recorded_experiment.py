"""The experiment of a run, from the settings that its folder records."""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from decentral.config import Experiment
from decentral.config.data import Columns
from decentral.config.loading import validate_sections
from decentral.errors import ConfigError
from decentral.experiment.checkpoint.store import CheckpointStore


def restore_experiment(settings: Mapping[str, Any]) -> Experiment:
    """Return the experiment of a run's `config.json`, with the run's method and seed as its only ones."""
    sections = {key: value for key, value in settings.items() if key in Experiment.model_fields}
    experiment = validate_sections(**sections | {"seeds": [settings["seed"]]})
    experiment._folder = Path(settings.get("root") or Path.cwd())
    return _follow_record(experiment, settings)


def keep_table_rules(experiment: Experiment, run: Path | None) -> Experiment:
    """Return an experiment that reads its table as the run did which it continues; None stands for a new run."""
    if run is None or not isinstance(experiment.data, Columns):
        return experiment
    with suppress(OSError, ValueError):
        return _follow_record(experiment, json.loads((run / "config.json").read_bytes()))
    checkpoints = CheckpointStore(run)  # all that a host other than that of node 0 may have
    for round in checkpoints.list_rounds():
        with suppress(ConfigError):
            return _follow_record(experiment, checkpoints.read_manifest(round).experiment)
    return experiment


def _follow_record(experiment: Experiment, settings: Mapping[str, Any]) -> Experiment:
    if not isinstance(experiment.data, Columns):
        return experiment
    return experiment.model_copy(update={"data": experiment.data.follow_record(settings["data"])})
