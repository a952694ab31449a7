"""Saves and loads the encoding of a run's table, which says how raw columns become the model's inputs.

An encoding is kept in the run folder and in the metadata of an exported model. For a run of release 0.1, which
recorded none, it is rebuilt from the run's data, and refused unless that gives the samples that the run had.
"""

import json
import warnings
from math import isclose
from os import PathLike
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open

from decentral.config import Experiment
from decentral.data.encoding import Encoding
from decentral.errors import ConfigError
from decentral.experiment.checkpoint.store import CheckpointStore
from decentral.experiment.exporting.export import load_run_models, refuse_comparison
from decentral.experiment.exporting.matched_export import load_model
from decentral.experiment.results.recorded_experiment import has_table_of_0_1, restore_experiment
from decentral.experiment.results.run_folder import read_run_settings, write_json
from decentral.experiment.tasks.scoring import score
from decentral.experiment.tasks.task import Task, build_task

ENCODING_FILE = "encoding.json"
METADATA_KEY = "encoding"


class RecordedEncoding(Encoding):
    """The encoding of a trained model: it converts raw rows to inputs, and outputs to classes or target values."""

    def encode(self, rows: Any) -> torch.Tensor:
        """Return the model's inputs for raw rows, `(N, *sample_shape)`.

        Columns are found by name; the targets and unused columns may be absent. A missing value is filled in, and a
        category that the table did not have sets none of its column's inputs. Warnings name both.

        Args:
            rows: the path of a table, a DataFrame, a list of dicts, one dict of values or of columns, or an array with
                the columns in the table's order.

        Raises:
            ConfigError: a column is absent, or has text in place of numbers.
        """
        from decentral.data.raw_rows import read_raw_rows  # only this needs pyarrow

        return self.encode_table(read_raw_rows(rows, self))


def save_encoding(run: Path, encoding: Encoding | None) -> None:
    """Write the encoding into a run folder; do nothing if the encoding is None or the file exists."""
    if encoding is not None and not (run / ENCODING_FILE).exists():
        write_json(run / ENCODING_FILE, encoding.model_dump(mode="json"))


def load_encoding(path: str | PathLike[str]) -> RecordedEncoding:
    """Load the encoding of the table that a model was trained on.

    Args:
        path: a file that `decentral export` wrote, a run folder, or its `encoding.json`.

    Raises:
        ConfigError: the model was not trained on a table, or the file is damaged.

    Example:
        >>> with open("patients.csv", "w") as table:
        ...     print("age,town,label", *["61,north,ill", "35,south,well"] * 10, sep="\\n", file=table)
        >>> run = decentral.simulate(experiment, data="./patients.csv", batch_size=4, out="run")
        >>> encoding = decentral.load_encoding("run")
        >>> encoding.decode(run.model()(encoding.encode([{"age": 60, "town": "north"}]))).tolist()
        ['ill']
    """
    path = Path(path)
    if not path.is_dir():
        return _read_encoding(path)
    if (encoding := find_encoding(path)) is None:
        raise ConfigError(f"{path}: the run was not trained on a table, and has no encoding")
    return encoding


def find_encoding(run: Path) -> RecordedEncoding | None:
    """Return the encoding of the run in a folder; None if the run's data is not a table.

    Raises:
        ConfigError: the folder is not that of one run, or the run recorded no encoding and none can be rebuilt.
    """
    if (run / ENCODING_FILE).exists():
        return _read_encoding(run / ENCODING_FILE)
    refuse_comparison(run)
    try:
        settings = read_run_settings(run)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{run}: not the folder of one run; give one that has a config.json") from error
    if not has_table_of_0_1(settings):  # later releases record the encoding of every table
        return None
    with warnings.catch_warnings(action="ignore"):  # the run gave the same warnings
        return _rebuild_encoding(run, restore_experiment(settings))


def _rebuild_encoding(run: Path, experiment: Experiment) -> RecordedEncoding | None:
    """Load the data of a run that recorded no encoding, and return the encoding if it gives the run's inputs."""
    problem = f"{run} has no recorded encoding, so it must be rebuilt from the run's data"
    name = experiment.data.name
    try:
        task = build_task(experiment, experiment.seeds[0])
    except ConfigError as error:
        raise ConfigError(f"{problem}: {error}") from error
    if (run / "data.json").exists() and json.loads((run / "data.json").read_bytes())["versions"] != task.data.versions:
        raise ConfigError(f"{problem}, but {name} has changed since; restore it")
    if task.data.encoding is None:
        return None
    if not _has_checkpoint_of(run, task) and not _has_recorded_loss(run, task):
        raise ConfigError(f"{problem}, but release 0.1 made other samples of {name} than this one does; train again")
    return RecordedEncoding(**dict(task.data.encoding))


def _has_checkpoint_of(run: Path, task: Task) -> bool:
    """Whether the run's newest checkpoint has the fingerprint of the task's samples."""
    checkpoints = CheckpointStore(run)
    rounds = checkpoints.list_rounds()
    return bool(rounds) and checkpoints.read_manifest(rounds[-1]).data == task.fingerprint


def _has_recorded_loss(run: Path, task: Task) -> bool:
    """Whether the run's model has its recorded test loss on the task's samples. Most runs have no checkpoint."""
    module = task.build_module()
    try:
        module.load_state_dict(load_model(run, None, "average")[0])
    except RuntimeError:  # the numbers of inputs or outputs differ
        return False
    loss = score(module.eval(), task.data.with_test_samples_on(task.device), None, task.pass_size).loss
    recorded = load_run_models(run, None).last_evaluation.test_loss
    return recorded is not None and isclose(loss, recorded, rel_tol=1e-4)


def describe_encoding(run: Path) -> dict[str, str]:
    """Return the metadata that carries a run's encoding in the file that `decentral export` writes.

    The metadata has the whole encoding as JSON, for `load_encoding`. It is empty if the run was not trained on a table.
    If the encoding can be neither read nor rebuilt, it is empty too, and a warning says why.
    """
    if not (run / "config.json").exists() and not (run / ENCODING_FILE).exists():
        return {}
    try:
        encoding = find_encoding(run)
    except ConfigError as error:
        warnings.warn(f"the model is exported without an encoding: {error}", stacklevel=2)
        return {}
    return {} if encoding is None else {METADATA_KEY: encoding.model_dump_json()}


def _read_encoding(path: Path) -> RecordedEncoding:
    try:
        if path.suffix == ".json":
            return RecordedEncoding.model_validate_json(path.read_bytes())
        with safe_open(path, "pt") as file:
            text = (file.metadata() or {}).get(METADATA_KEY)
        if text is None:
            raise ConfigError(f"{path} holds no encoding; give a run that was trained on a table, or export it again")
        return RecordedEncoding.model_validate_json(text)
    except (OSError, ValueError, SafetensorError) as error:
        reason = str(error).splitlines()[0]
        raise ConfigError(f"{path}: cannot be read ({reason}); give a run folder or an exported model") from error
