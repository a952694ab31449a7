"""Writes the model of a run that began with a pretrained one, as a folder that `from_pretrained` loads."""

import json
import warnings
from pathlib import Path

from decentral.config import PRETRAINED, Experiment, Pretrained
from decentral.config.data import get_model_tag
from decentral.errors import ConfigError
from decentral.experiment.results.recorded_experiment import restore_experiment
from decentral.experiment.training.pretrained import save_pretrained
from decentral.experiment.training.task import build_task
from decentral.runtime.averaged_model import StateDict


def read_pretrained_run(run: Path) -> Experiment | None:
    """Return the experiment of a run whose model is a pretrained one; None for any other."""
    try:
        settings = json.loads((run / "config.json").read_bytes())
        return restore_experiment(settings) if get_model_tag(settings["model"]) == PRETRAINED else None
    except (OSError, ValueError, KeyError):
        return None


def write_folder(experiment: Experiment, weights: StateDict, output: Path) -> None:
    """Write weights with the configuration and the tokenizer of the experiment's model, which is loaded with its data.

    Raises:
        ConfigError: the folder has other files than a model's, or the model or the data are gone.
    """
    assert isinstance(experiment.model, Pretrained)
    is_model = output.is_dir() and (output / "model.safetensors").exists() and (output / "config.json").exists()
    if output.exists() and not is_model and (output.is_file() or any(output.iterdir())):
        raise ConfigError(f"{output} exists, and is no folder of a model; give a new one with --output")
    if output.resolve() == (experiment.folder / experiment.model.name).resolve():
        raise ConfigError(f"{output} is the model with which the run began; give another folder with --output")
    with warnings.catch_warnings(action="ignore"):  # the run gave the same warnings
        model = build_task(experiment, experiment.seeds[0]).initial_model
    model.load_state_dict(weights)
    save_pretrained(experiment.model, model, experiment.folder, output)
