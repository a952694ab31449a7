"""The experiment of a run, from the settings that its folder records."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from decentral.config import Experiment
from decentral.config.loading import validate_sections


def restore_experiment(settings: Mapping[str, Any]) -> Experiment:
    """Return the experiment of a run's `config.json`, with the run's method and seed as its only ones."""
    sections = {key: value for key, value in settings.items() if key in Experiment.model_fields}
    experiment = validate_sections(**sections | {"seeds": [settings["seed"]]})
    experiment._folder = Path(settings.get("root") or Path.cwd())
    return experiment
