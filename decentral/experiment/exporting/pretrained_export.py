"""Export a run that fine-tuned a pretrained model, as a folder that `from_pretrained` of transformers loads."""

import warnings
from pathlib import Path

from decentral.config import PRETRAINED, Experiment, Pretrained
from decentral.config.models import get_model_tag
from decentral.errors import ConfigError
from decentral.experiment.results.recorded_experiment import restore_experiment
from decentral.experiment.results.run_folder import read_run_settings
from decentral.experiment.tasks.pretrained import save_pretrained
from decentral.experiment.tasks.task import build_task
from decentral.runtime.averaged_model import StateDict


def read_pretrained_run(run: Path) -> Experiment | None:
    """Return the experiment of a run that began with a pretrained model; None for other runs and unreadable folders."""
    try:
        settings = read_run_settings(run)
        return restore_experiment(settings) if get_model_tag(settings["model"]) == PRETRAINED else None
    except (OSError, ValueError, KeyError):
        return None


def write_folder(experiment: Experiment, weights: StateDict, output: Path) -> None:
    """Write `weights` to the folder `output`, with the configuration and the tokenizer of the pretrained model.

    This builds the experiment's task, so the pretrained model and the data must still be available.

    Raises:
        ConfigError: `output` holds something other than a model, or the pretrained model itself; or the pretrained
            model or the data are gone.
    """
    assert isinstance(experiment.model, Pretrained)
    is_model = output.is_dir() and (output / "model.safetensors").exists() and (output / "config.json").exists()
    if output.exists() and not is_model and (output.is_file() or any(output.iterdir())):
        raise ConfigError(f"{output} exists and is not a model folder; give a new folder with --output")
    if output.resolve() == (experiment.folder / experiment.model.name).resolve():
        raise ConfigError(f"{output} holds the run's initial model; give another folder with --output")
    with warnings.catch_warnings(action="ignore"):  # the run gave the same warnings
        model = build_task(experiment, experiment.seeds[0]).initial_model
    model.load_state_dict(weights)
    save_pretrained(experiment.model, model, experiment.folder, output)
