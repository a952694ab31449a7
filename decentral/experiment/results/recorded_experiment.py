"""Restores an experiment from the settings in a run folder, for exporting and resuming."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from decentral.config import Experiment
from decentral.config.data import Columns
from decentral.config.document import Document
from decentral.config.loading import validate_sections
from decentral.config.shipped import find_shipped_folder, list_shipped_experiments
from decentral.errors import ConfigError
from decentral.experiment.checkpoint.store import CheckpointStore
from decentral.experiment.results.earlier_defaults import keep_run_defaults
from decentral.experiment.results.run_folder import read_run_settings


def restore_experiment(settings: Mapping[str, Any]) -> Experiment:
    """Return the experiment of a run's `config.json`, with the run's method and seed as its only ones."""
    sections = {key: value for key, value in settings.items() if key in Experiment.model_fields and key != "label"}
    experiment = validate_sections(**sections | {"seeds": [settings["seed"]]})
    experiment._folder = _find_root(settings)
    return _follow_record(experiment, settings)


def _find_root(settings: Mapping[str, Any]) -> Path:
    """Return the folder of a run's own files. Those of shipped experiments were in `launch/` up to release 0.5."""
    root = Path(settings.get("root") or Path.cwd())
    shipped = list_shipped_experiments().get(settings["name"])
    if shipped is not None and root == find_shipped_folder("launch").resolve():
        return shipped.parent / str(Document.read(shipped).tree.get("root", ""))
    return root


def has_table_of_0_1(settings: Mapping[str, Any]) -> bool:
    """Whether stored settings are of a run on a table under release 0.1, which may have read it in another way."""
    section = validate_sections(data=settings["data"]).data
    return isinstance(section, Columns) and "missing" not in settings["data"]  # that key only dates the run


def keep_earlier_rules(experiment: Experiment, run: Path | None) -> Experiment:
    """Return the experiment with the defaults and the checks of the run that it resumes; `run` is None if it is new."""
    settings = None if run is None else _read_settings(run)
    return experiment if settings is None else _follow_record(experiment, settings)


def _read_settings(run: Path) -> Mapping[str, Any] | None:
    """Read a run's settings from its `config.json`, or else from any intact checkpoint; None if neither has them."""
    with suppress(OSError, ValueError):
        return read_run_settings(run)
    checkpoints = CheckpointStore(run)  # a host without node 0 may have checkpoints only
    for round in checkpoints.list_rounds():
        with suppress(ConfigError):
            return checkpoints.read_manifest(round).experiment
    return None


def _follow_record(experiment: Experiment, settings: Mapping[str, Any]) -> Experiment:
    """Return the experiment with the defaults and the checks of the release that recorded it."""
    experiment = keep_run_defaults(experiment, settings)
    if "test_may_have" not in settings:  # the key only dates the run
        experiment = experiment.as_predating_checks()
    return experiment
