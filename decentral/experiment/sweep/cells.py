"""Lists the cells of a sweep: the combinations of the values in an experiment's `sweep`, each one comparison."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from hashlib import sha256
from itertools import product
from math import prod
from pathlib import Path
from typing import Any

from decentral.config import Experiment, KeyPath
from decentral.config.loading import LoadedExperiment, validate_document
from decentral.config.values import flatten_settings, format_value
from decentral.errors import ConfigError
from decentral.experiment.preparation.privacy_leaks import refuse_further_runs
from decentral.experiment.sweep.swept_values import SCALING, SEED, format_setting

MAX_CELLS = 1000
"""Slurm's default limit for an array, too."""
CASE = "case"
"""The key that names a value of a sweep which sets several keys of the experiment together."""
_SCALINGS = ("strong", "weak")


@dataclass(frozen=True)
class Cell:
    """One comparison of a sweep.

    Attributes:
        values: the value of each swept key; of a case, its name.
        overrides: the `key=value` that turn the experiment into the cell's.
        experiment: the cell's experiment.
    """

    values: Mapping[str, Any]
    overrides: tuple[str, ...]
    experiment: Experiment

    @property
    def title(self) -> str:
        """The values in words, such as `nodes=4, seed=0`."""
        return ", ".join(f"{key}={format_setting(value)}" for key, value in self.values.items())

    @property
    def name(self) -> str:
        """Name of the cell's folder, which stays the same when the sweep gets more values."""
        words = re.sub(r"[^A-Za-z0-9=.]+", "-", self.title).strip(".-")[:100]
        return f"{words}-{_hash(self.values)[:6]}"

    def compute_digest(self, *options: object) -> str:
        """Return a hash of the cell's settings and of the options with which it runs."""
        return _hash([self.experiment.model_dump(mode="json", exclude_defaults=True), *options])[:16]


def _hash(document: object) -> str:
    return sha256(json.dumps(document, sort_keys=True).encode()).hexdigest()


def list_cells(loaded: LoadedExperiment) -> list[Cell]:
    """Return the cells of an experiment's sweep; the last key changes fastest.

    Raises:
        ConfigError: there is no sweep, it has too many cells, or the experiment of a cell is invalid.
    """
    with loaded.document.locate_errors():
        swept = _read_swept_values(loaded.experiment)
    counts: dict[str, int] = {}
    cells = [_build_cell(loaded, dict(zip(swept, values, strict=True)), counts) for values in product(*swept.values())]
    if len(cells) > 1:
        with loaded.document.locate_errors():
            refuse_further_runs([cell.experiment for cell in cells])
    return cells


def _read_swept_values(experiment: Experiment) -> dict[str, list[Any]]:
    """Return the values of each swept key, by its dotted name."""
    swept: dict[str, list[Any]] = {}
    for keys, values in flatten_settings(experiment.sweep):
        path = ("sweep", *keys)
        key = ".".join(map(str, keys))
        if not isinstance(values, list) or not values:
            raise ConfigError(f"found {format_value(values)}; required: a list of values, such as [1, 2, 4]", path)
        if repeated := [value for index, value in enumerate(values) if value in values[:index]]:
            raise ConfigError(f"found {format_setting(repeated[0])} twice; remove one", path)
        if key == SCALING and (unknown := [value for value in values if value not in _SCALINGS]):
            raise ConfigError(f"found {format_value(unknown[0])}; required: strong or weak", path)
        if any(map(_is_case, values)):
            _check_cases(values, path)
        key = SEED if key == "seeds" else key
        if key in swept:
            raise ConfigError(f"found {key} twice; give all its values in one list", path)
        swept[key] = values
    if not swept:
        raise ConfigError("found nothing to vary; give a key such as `sweep: {nodes: [1, 2, 4]}`", ("sweep",))
    if SCALING in swept and ("nodes" not in swept or "batch_size" in list_swept_keys(experiment)):
        raise ConfigError(
            "scaling derives batch_size from the swept number of nodes; sweep nodes, and not batch_size", ("sweep",)
        )
    if (count := prod(map(len, swept.values()))) > MAX_CELLS:
        factors = " x ".join(str(len(values)) for values in swept.values())
        raise ConfigError(
            f"found {count:,} cells ({factors}); required: at most {MAX_CELLS:,}; split the sweep", ("sweep",)
        )
    return swept


def list_swept_keys(experiment: Experiment) -> set[str]:
    """Return the dotted keys of the experiment that its sweep sets, also those within cases."""
    keys: set[str] = set()
    for path, values in flatten_settings(experiment.sweep):
        cases = [value for value in values if _is_case(value)] if isinstance(values, list) else []
        keys |= {key for case in cases for key in case if key != CASE} if cases else {".".join(map(str, path))}
    return keys


def _is_case(value: Any) -> bool:
    return isinstance(value, Mapping) and CASE in value


def _check_cases(values: list[Any], path: KeyPath) -> None:
    """Raise ConfigError unless all values of a swept key are cases with different names."""
    if path[1] in (*Experiment.model_fields, SEED, SCALING, "method", "baseline"):  # these two name columns
        raise ConfigError(
            f"found cases under `{path[1]}`, which is a reserved key; choose a name such as problem", path
        )
    names = []
    for index, value in enumerate(values):
        name = value[CASE] if _is_case(value) else None
        if not isinstance(name, str) or not name or name in names:
            required = f"a mapping with a unique name, such as {{{CASE}: small, batch_size: 8}}"
            raise ConfigError(f"found {format_value(value)} among cases; required: {required}", (*path, index))
        names.append(name)


def _list_settings(chosen: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of the experiment that a cell sets, given its value or case in each list of the sweep."""
    settings: dict[str, Any] = {}
    for swept, value in chosen.items():
        if _is_case(value):
            own = {key: item for key, item in value.items() if key != CASE}
        elif swept == SEED:
            own = {"seeds": value if isinstance(value, list) else [value]}
        else:
            own = {} if swept == SCALING else {swept: value}
        for key in sorted(own.keys() & settings.keys()):
            raise ConfigError(f"found `{key}` in two lists of the sweep; set it in one", ("sweep",))
        settings |= own
    # A whole section is set before a key within it, whatever their order in the file.
    return dict(sorted(settings.items(), key=lambda item: item[0].count(".")))


def _build_cell(loaded: LoadedExperiment, chosen: Mapping[str, Any], counts: dict[str, int]) -> Cell:
    values = {key: value[CASE] if _is_case(value) else value for key, value in chosen.items()}
    with loaded.document.locate_errors():
        settings = _list_settings(chosen)
    settings["sweep"] = {}
    cell = _apply(loaded, values, settings, counts)
    if values.get(SCALING) != "strong":
        return cell
    with loaded.document.locate_errors():
        settings["batch_size"] = _divide_batch(loaded.experiment, cell.experiment.nodes)
        return _apply(loaded, values, settings, counts)


def _apply(
    loaded: LoadedExperiment, values: Mapping[str, Any], settings: Mapping[str, Any], counts: dict[str, int]
) -> Cell:
    overrides = tuple(f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in settings.items())
    document = replace(loaded.document, flag="sweep: ")
    for override in overrides:
        document = document.override(override)
    experiment = validate_document(document, Path(document.source) if document.source else None, counts).experiment
    return Cell(values, overrides, experiment)


def _divide_batch(experiment: Experiment, nodes: int) -> int:
    """Return the batch with which so many nodes take as many samples in a round as the experiment's nodes do."""
    sizes = experiment.batch_size
    total = sum(sizes) if isinstance(sizes, list) else sizes * experiment.nodes
    if total % nodes:
        problem = f"found {total} samples per round, which strong scaling cannot divide among {nodes} nodes"
        raise ConfigError(f"{problem}; make the total a multiple of each swept number of nodes", ("batch_size",))
    return total // nodes
