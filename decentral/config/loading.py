"""Loading of experiment files. Errors take one line: `ring.yaml:4:1: nodez: unknown key; did you mean 'nodes'?`."""

import json
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from decentral.config import (
    DataFolder,
    Experiment,
    KeyPath,
    LibSVM,
    Linear,
    OwnCode,
    Partition,
    Quadratics,
    Section,
    Shift,
    TableFile,
    Tune,
)
from decentral.config.data import NODE
from decentral.config.document import Document, format_key_path
from decentral.config.epochs import count_rounds, measure_epoch, replace_epochs
from decentral.config.faults import Fault, extract_faults, to_config_error
from decentral.config.resolved_methods import with_default_rates
from decentral.config.shipped import list_shipped_experiments
from decentral.config.values import Unquoted, format_value, one_line
from decentral.errors import ConfigError, suggest_name

_PLACEHOLDERS = {
    "nodes": 1,
    "rounds": 1,
    "data": "digits",
    "model": "linear",
    "algorithm": "dsgd",
    "topology": "ring",
    "baselines": [],  # to check the default ones would import their methods
}


@dataclass(frozen=True, slots=True)
class LoadedExperiment:
    """An experiment and its document, which adds positions to later errors."""

    experiment: Experiment
    document: Document

    def __repr__(self) -> str:
        return json.dumps(self.document.tree, indent=2)


def load_experiment(path: str | PathLike[str], overrides: Iterable[str] = ()) -> LoadedExperiment:
    """Load an experiment from a YAML file, whose name is the default for `name`.

    Args:
        path: the file, or the name of a shipped experiment.
        overrides: `key=value`, with a dotted key; later ones win.

    Raises:
        ConfigError: a file that cannot be read, an unknown key, a value out of bounds, or sections that contradict
            each other; one line with the position of the first of them.
    """
    path = find_experiment(Path(path))
    document = Document.read(path)
    for assignment in overrides:
        document = document.override(assignment)
    return validate_document(document, path)


def validate_document(
    document: Document, path: Path | None = None, counts: dict[str, int] | None = None
) -> LoadedExperiment:
    """Validate a document as an experiment.

    Args:
        path: the file, whose folder and name are defaults for `root` and `name`; None if there is none.
        counts: shared by the calls for many cells of a sweep, so that epochs load their data once.

    Raises:
        ConfigError: see `load_experiment`.
    """
    lengths: list[float] = []

    def count_as_rounds(epochs: float) -> int:
        lengths.append(epochs)
        return count_rounds(epochs, rounds_per_epoch=1)

    experiment = _validate_tree(replace_epochs(document.tree, count_as_rounds), document, path)
    if lengths:  # all else is valid, so the data can be loaded and counted
        with document.locate_errors():
            convert = partial(
                count_rounds, rounds_per_epoch=measure_epoch(experiment, {} if counts is None else counts)
            )
        experiment = _validate_tree(replace_epochs(document.tree, convert), document, path)
    return LoadedExperiment(experiment, document)


def _validate_tree(tree: dict[str, Any], document: Document, path: Path | None) -> Experiment:
    """Validate the tree of a document, whose lengths are all in rounds."""
    folder = Path.cwd() if path is None else path.resolve().parent
    try:
        experiment = _validate_with_optional_topology({"name": _name_from(path), **tree})
    except ValidationError as error:
        raise to_config_error(document, extract_faults(error, folder)) from error
    values = experiment.model_dump() | {"sweep": experiment.sweep, "skip": experiment.skip}
    faults = [*_find_misread_values(tree, values), *_find_unindented_names(tree)]
    faults += _find_contradictions(experiment)
    if faults:
        raise to_config_error(document, faults)
    _set_paths(experiment, ())
    _offer_topology(experiment)
    experiment._folder = folder / (experiment.root or "")
    return with_default_rates(experiment)


def _validate_with_optional_topology(tree: dict[str, Any]) -> Experiment:
    """Validate the tree of an experiment, which may lack `topology` if none of its methods would use that."""
    # No default of the field: the digests of stored sweeps leave defaults out, and would change.
    experiment = Experiment.model_validate({"topology": "complete", **tree})
    entries = [entry for entry in (*experiment.compare, *experiment.baselines) if entry.topology is None]
    algorithms = [experiment.algorithm, *(entry.algorithm for entry in entries if entry.algorithm is not None)]
    if "topology" not in tree and any(algorithm.has_topology for algorithm in algorithms):
        return Experiment.model_validate(tree)  # raises the error of the missing key
    return experiment


def find_experiment(path: Path) -> Path:
    """Return the file of an experiment: `path`, or the shipped experiment of this name if there is no such file.

    Raises:
        ConfigError: there is neither.
    """
    # os.path instead of Path, whose methods raise an error if a name is too long.
    name, shipped = str(path), list_shipped_experiments()
    if name in shipped and not os.path.isfile(name):
        return shipped[name]
    if os.path.exists(name) or (path.suffix and path.stem not in shipped):
        return path  # reading it tells what is wrong
    known = [*shipped, f"{name}.yaml"] if os.path.isfile(f"{name}.yaml") else shipped
    raise ConfigError(
        f"{one_line(name, 4096)}: no such file, nor a shipped experiment (see `decentral list`)"
        f"{suggest_name(path.stem, known)}"
    )


def validate_sections(**sections: Any) -> Experiment:
    """Validate some sections, and return an experiment with placeholders for the others.

    Raises:
        ConfigError: the first invalid value, with its key path.
    """
    try:
        experiment = Experiment.model_validate({**_PLACEHOLDERS, **sections})
    except ValidationError as error:
        fault = min(extract_faults(error), key=lambda fault: not fault.unknown_key)
        raise ConfigError(fault.message, fault.path) from error
    _set_paths(experiment, ())
    if "topology" in sections:
        _offer_topology(experiment)
    return experiment


def _offer_topology(experiment: Experiment) -> None:
    """Give the experiment's topology to the sections that describe a network, since it may be that network."""
    for section in filter(None, (experiment.clock, experiment.transport.emulate)):
        section._topology = experiment.topology


def _name_from(path: Path | None) -> str:
    allowed = re.sub(r"[^A-Za-z0-9._-]+", "-", path.stem if path else "")
    return re.sub(r"^[._-]+", "", allowed)[:64] or "experiment"


def _find_misread_values(raw: Any, value: Any, path: KeyPath = ()) -> Iterator[Fault]:
    """Find booleans that pydantic reads as the numbers 1 and 0, and Python's None, which it reads as text."""
    if isinstance(raw, Unquoted) and raw == "None":
        yield Fault(path, "found None, which is text in YAML; write null, or 'None' if text is meant")
    if isinstance(raw, bool) and not isinstance(value, bool):
        yield Fault(
            path, f"found {format_value(raw)}; required: {'an integer' if isinstance(value, int) else 'a number'}"
        )
    elif isinstance(raw, dict) and isinstance(value, list):  # one section in place of a list
        yield from _find_misread_values(raw, value[0], path)
    elif isinstance(raw, dict):
        for key, item in raw.items():
            yield from _find_misread_values(item, value[key], (*path, key))
    elif isinstance(raw, list) and not isinstance(value, dict):  # which would be a section's shorthand
        for index, item in enumerate(raw):
            yield from _find_misread_values(item, value[index], (*path, index))


def _find_unindented_names(tree: dict[str, Any]) -> Iterator[Fault]:
    """Find a section's name that is not indented below its key, and so would name the experiment."""
    kinds: dict[str, Any] = {"partition": Partition, "shift": Shift}
    for key, kind in kinds.items():
        if tree.get(key, ...) is None and "name" in tree:
            with suppress(ValidationError):
                TypeAdapter(kind).validate_python(tree["name"])
                yield Fault(
                    ("name",), f"{format_value(tree['name'])} is at the same level as the empty {key}; indent it"
                )


def _find_faults_of_sites(experiment: Experiment) -> Iterator[Fault]:
    """Find what needs a table and has none, and what does not go with local data."""
    data = experiment.data
    if getattr(experiment.partition, "column", None) is not None and not isinstance(data, TableFile):
        yield Fault(("partition", "column"), f"found data {data.name}; required: the file of a table")
    if isinstance(data, DataFolder) and NODE in data.name:
        yield Fault(("data",), f"found {NODE} in the name of a folder; required: a table or an .npz file for each node")
    if not isinstance(data, TableFile):
        return
    if not data.is_local:
        if NODE in str(data.test):
            yield Fault(("data", "test"), f"found {NODE}, but one table for all nodes; put it into name too")
        return
    if not data.local and "local" in data.model_fields_set:
        yield Fault(("data", "local"), f"found false, but {NODE} gives each node its own file; remove one of the two")
    for key in ("partition", "shift", "unlabeled"):
        if getattr(experiment, key) is not None:
            yield Fault((key,), f"found local data, which stays at each node as it is; remove {key}")
    if experiment.limit:
        yield Fault(("limit",), "found local data, which no process can simulate alone; remove limit")
    if experiment.transport.vacant:
        yield Fault(("transport", "vacant"), "found local data, which needs all nodes at the start; remove vacant")


def _find_contradictions(experiment: Experiment) -> Iterator[Fault]:
    """Find contradictions between fields."""
    yield from _find_repeated_seeds(experiment.seeds)
    yield from _find_empty_or_repeated_methods(experiment)
    yield from _find_empty_shift(experiment)
    yield from _find_unused_durations(experiment)
    yield from _find_faults_of_tuning(experiment.tune)
    if experiment.metric is not None and "better" not in experiment.metric.model_fields_set:
        stated = f"{{name: {experiment.metric.name}, better: higher}}"
        yield Fault(("metric",), f"found no direction; write {stated}, or better: lower")
    if experiment.metric is not None and None not in (experiment.target, experiment.metric.target):
        yield Fault(("metric", "target"), "found another target in the experiment; remove one of the two")
    if experiment.targets is not None and not isinstance(experiment.data, OwnCode | TableFile | DataFolder | LibSVM):
        found = f"found {experiment.targets}, but data {experiment.data.name} has known targets"
        yield Fault(("targets",), f"{found}; remove targets")
    yield from _find_faults_of_sites(experiment)
    if not isinstance(experiment.data, Quadratics):
        return
    if experiment.partition is not None:
        yield Fault(("partition",), "quadratics are already split, one problem per node; remove partition")
    if experiment.shift is not None:
        yield Fault(("shift",), "quadratics differ between nodes by zeta2, around a known optimum; remove shift")
    if isinstance(experiment.model, list):
        yield Fault(("model",), "found quadratics with a list of models; they have one optimum, so give one model")
    elif not isinstance(experiment.model, Linear | OwnCode):
        found = f"quadratics with model {experiment.model.name!r}"
        yield Fault(("model", "name"), f"found {found}; required: linear, or module:function")


def _find_empty_shift(experiment: Experiment) -> Iterator[Fault]:
    strengths = {} if experiment.shift is None else experiment.shift.model_dump(exclude={"name", "test"})
    if strengths and not any(strengths.values()):
        yield Fault(("shift",), f"shifts nothing; required: at least one of {', '.join(strengths)} above 0")


def _find_unused_durations(experiment: Experiment) -> Iterator[Fault]:
    """Find durations without effect: evaluate_every_s without duration_s, or both if all methods run in rounds."""
    has_target = experiment.target is not None or (experiment.metric and experiment.metric.target) is not None
    if experiment.limit and not has_target and experiment.budget_s is None:
        yield Fault(
            ("limit",), "found neither a target nor budget_s, one of which the comparison needs; give one of them"
        )
    if None not in (experiment.duration_s, experiment.budget_s):
        yield Fault(
            ("duration_s",), "found budget_s too, which sets the training time of every method; remove one of the two"
        )
    if experiment.evaluate_every_s is not None and experiment.duration_s is None and experiment.budget_s is None:
        yield Fault(("evaluate_every_s",), "found no duration_s; without it, evaluations follow evaluate_every")
    entries = [*experiment.compare, *experiment.baselines]
    named = [experiment.algorithm, *(entry.algorithm for entry in entries if entry.algorithm is not None)]
    if experiment.duration_s is None or any(isinstance(each, OwnCode) or each.is_asynchronous for each in named):
        return
    keys = "duration_s" if experiment.evaluate_every_s is None else "duration_s and evaluate_every_s"
    yield Fault(
        ("duration_s",),
        f"found {experiment.duration_s:g} s, but {experiment.algorithm.name} and all methods compared with it run for "
        f"{experiment.rounds} rounds; remove {keys}, or use an asynchronous method, such as swift",
    )


def _find_faults_of_tuning(tune: Tune | None) -> Iterator[Fault]:
    if tune is not None and (tune.lr is None) == (tune.trials is None):
        found = "neither lr nor trials" if tune.lr is None else "both lr and trials"
        yield Fault(("tune",), f"found {found}; give a grid such as lr: [0.01, 0.1, 1], or a search such as trials: 8")
    elif tune is not None and tune.only and tune.trials is None:
        yield Fault(("tune", "only"), "found a grid, which has only learning rates; remove only, or give trials")


def _find_repeated_seeds(seeds: list[int]) -> Iterator[Fault]:
    firsts: dict[int, int] = {}
    for index, seed in enumerate(seeds):
        first = firsts.setdefault(seed, index)
        if first < index:
            yield Fault(("seeds", index), f"{seed} is also seeds.{first}; one run is made per seed, so remove one")


def _find_empty_or_repeated_methods(experiment: Experiment) -> Iterator[Fault]:
    labels: dict[str, KeyPath] = {experiment.label: ("algorithm",)} if experiment.label else {}
    for key in ("compare", "baselines"):
        for index, method in enumerate(getattr(experiment, key)):
            path: KeyPath = (key, index)
            if all(value is None for name, value in method if name != "label"):
                yield Fault(path, "names nothing to compare; required: at least one of algorithm, topology, optimizer")
            if (method.nodes or 0) > experiment.nodes:
                yield Fault((*path, "nodes"), f"found {method.nodes}; required: at most the {experiment.nodes} nodes")
            if method.label in labels:
                other = format_key_path(labels[method.label])
                yield Fault(
                    (*path, "label"), f"{format_value(method.label)} is also the label of {other}; change one of them"
                )
            elif method.label is not None:
                labels[method.label] = path


def _set_paths(value: Any, path: KeyPath) -> None:
    if isinstance(value, list):
        for index, item in enumerate(value):
            _set_paths(item, (*path, index))
    elif isinstance(value, Section):
        value._path = path
        for key in type(value).model_fields:
            _set_paths(getattr(value, key), (*path, key))
