"""Keeps what a run has reached after the checkpoint that it resumes from, in a run folder `RUN.attempt-N`."""

import shutil
from contextlib import suppress
from pathlib import Path

from decentral.config.notices import print_stderr
from decentral.experiment.checkpoint.store import CheckpointStore
from decentral.experiment.results.comparison import COMPARISON_FILE
from decentral.experiment.results.privacy_ledger import copy_void_reasons
from decentral.experiment.results.run_folder import (
    AVERAGED_MODEL_FILE,
    create_attempt_folder,
    lock_among_ranks,
    read_run_settings,
)

_DESCRIPTION_FILES = ("config.json", "versions.json", "topology.json", "encoding.json", "started.json", "metrics.jsonl")
"""What `export` and `report` need beside the results."""


def set_later_results_aside(run: Path, round: int) -> None:
    """Take a run's final results and its checkpoints after `round` out of its folder. All ranks may call this.

    The results are only deleted if the run has ended with this very checkpoint, which then has the same models.
    """
    checkpoints = CheckpointStore(run)
    with lock_among_ranks(run):
        later = [checkpoints.round_folder(other) for other in checkpoints.list_rounds() if other > round]
        models = [*run.glob("models/node-*.safetensors"), *run.glob(AVERAGED_MODEL_FILE)]
        results = [*models, *run.glob(COMPARISON_FILE)]
        if later or (models and not _has_ended_with(run, round)):
            kept = _move(run, [*later, *results])
            print_stderr(f"the run resumes from round {round}; its later checkpoints and results are in {kept}")
        for path in results:
            path.unlink(missing_ok=True)
        checkpoints.discard_after(round)  # only incomplete ones are left


def _has_ended_with(run: Path, round: int) -> bool:
    """Whether `round` is the last round by the settings with which the folder's results were trained."""
    with suppress(OSError, ValueError, KeyError):
        settings = read_run_settings(run)
        return bool(settings["rounds"] == round and settings.get("duration_s") is None)
    return False


def _move(run: Path, paths: list[Path]) -> Path:
    """Move files and folders of a run to the same places in a new attempt's folder, and return that folder."""
    kept = create_attempt_folder(run)
    copy_void_reasons(run, kept)
    for name in _DESCRIPTION_FILES:
        with suppress(FileNotFoundError):
            shutil.copy2(run / name, kept)
    for path in paths:
        target = kept / path.relative_to(run)
        target.parent.mkdir(exist_ok=True)
        with suppress(FileNotFoundError):  # on a disk without locks, another rank may have moved it
            shutil.move(path, target)
    return kept
