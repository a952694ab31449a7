"""Computes the fingerprints of what a run's result depends on besides its settings: its data and its code."""

import inspect
import json
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from hashlib import sha256
from os.path import isfile
from pathlib import Path
from typing import Any

import torch

import decentral
from decentral.config import Experiment, Pretrained, Quadratics
from decentral.config.section import OWN_CODE_PATTERN
from decentral.config.user_code import digest_user_files
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.results.inputs import DATA, PACKAGES
from decentral.experiment.scoring.privacy_claims import is_private
from decentral.experiment.tasks.task import Task

_DIGITS = 16


def fingerprint_runs(runs: Sequence[PreparedRun], known: Iterable[str] = ()) -> dict[str, str]:
    """Return the fingerprints of runs at one seed; `known` is as in `fingerprint_code`."""
    inputs = fingerprint_code(runs[0].experiment, known)
    if any(map(is_private, runs)):  # a checksum would tell the data from that with one other sample
        return inputs
    for run in runs:
        inputs |= fingerprint_data(run.experiment, run.task)
    return inputs


def fingerprint_code(experiment: Experiment, known: Iterable[str] = ()) -> dict[str, str]:
    """Return digests of decentral, torch, the user's modules, and the files that the experiment names besides its data.

    Args:
        known: the names in earlier fingerprints, whose files are read even if this process has not imported them.
    """
    folder = experiment.folder
    texts = {*_list_texts(experiment.model_dump(mode="json", exclude={"name", "label", "data", "sweep"}))}
    files = [Path(path) for name in texts if isfile(path := folder / name)]
    for name in {*known} - {*PACKAGES}:
        files += [path for path in (folder / name, Path(name)) if isfile(path)][:1]
    functions = [text for text in (*texts, experiment.data.name) if re.fullmatch(OWN_CODE_PATTERN, text)]
    digests = {name: digest for name in functions if (digest := _digest_function(name))}
    digests |= digest_user_files(folder, files)
    packages = dict(zip(PACKAGES, (_digest_decentral(), str(torch.__version__)), strict=True))
    return packages | {name: digest[:_DIGITS] for name, digest in digests.items()}


def _name_data(experiment: Experiment) -> str:
    """Return the name of the data among the fingerprints. Runs with the same name should have the same samples."""
    settings = experiment.model_dump(mode="json", include={"data", "dtype", "targets", "unlabeled"})
    settings["origin"] = getattr(experiment.partition, "column", None)  # which is no input of the model
    if isinstance(experiment.model, Pretrained):  # its tokenizer makes the samples
        settings["model"] = experiment.model.name
    return f"{DATA}{_digest(json.dumps(settings, sort_keys=True))[:8]}"


def fingerprint_data(experiment: Experiment, task: Task) -> dict[str, str]:
    """Return the checksum of a task's samples. Samples that depend on the seed or the nodes have both in their name."""
    data = task.data
    is_drawn = isinstance(experiment.data, Quadratics) or data.stream is not None or task.unlabeled is not None
    name = _name_data(experiment)
    if is_drawn or data.shards is not None:
        name += f" nodes={experiment.nodes}"
    if is_drawn:
        name += f" seed={task.seed}"
    return {name: f"{task.fingerprint:08x}"}


def _list_texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _list_texts(item)


def _digest_function(name: str) -> str | None:
    """Return a digest of the source of `module:function`, which may be in a notebook or an installed package."""
    module, _, function = name.partition(":")
    with suppress(KeyError, AttributeError, OSError, TypeError):  # not imported, or without a source
        return _digest(inspect.getsource(getattr(sys.modules[module], function)))
    return None


@cache
def _digest_decentral() -> str:
    """Return a digest of this package's source, since a method may be edited without a new version."""
    digest = sha256()
    for file in sorted(Path(decentral.__file__).parent.rglob("*.py")):
        digest.update(file.read_bytes())
    return digest.hexdigest()[:_DIGITS]


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()
