"""Loads an experiment from a file or from Python values, and writes it out so that other processes can load it."""

import json
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import reduce
from math import inf
from operator import getitem
from os import PathLike
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
from torch.optim import Optimizer

from decentral.config.document import Document
from decentral.config.loading import LoadedExperiment, find_experiment, validate_document, validate_sections
from decentral.config.output_files import refuse_existing
from decentral.config.section import name_code
from decentral.config.topology import LISTED_EDGES
from decentral.errors import ConfigError, Notice
from decentral.experiment.results.run_folder import EXPERIMENT_FILE, read_start, write_json
from decentral.experiment.sweep.folder import SWEEP_FILE
from decentral.topology.edge_links import FAULT
from decentral.topology.link_keys import BANDWIDTH, LATENCY, LinkKeys, take_link_keys
from decentral.topology.node_labels import GIVEN, count_nodes, list_turns
from decentral.topology.raw_topology import RawTopology, prepare_graphs

ExperimentSource = str | PathLike[str] | Mapping[str, Any] | LoadedExperiment
"""An experiment file, a mapping with its keys, or what `load` returned."""


def load(experiment: ExperimentSource, /, **settings: Any) -> LoadedExperiment:
    """Load and validate an experiment.

    Args:
        experiment: an experiment file or the name of a shipped one, a mapping with the same keys, or the result of an
            earlier `load`. In a mapping, paths are relative to the working directory.
        settings: overrides of the experiment's keys, such as `rounds=100`; `**{"optimizer.lr": 0.05}` overrides one key
            of a section. You can pass functions, classes, networkx graphs and lists of graphs in place of their names.

    Raises:
        ConfigError: the file cannot be read, or a key or value is invalid.

    Example:
        >>> decentral.load(experiment, **{"optimizer.lr": 0.05}).experiment.optimizer.lr
        0.05
    """
    if isinstance(experiment, LoadedExperiment):
        document = experiment.document
    elif isinstance(experiment, Mapping):
        document = Document("", to_plain(experiment), {(): (1, 1)})  # without a file, all keys are at line 1, column 1
    else:
        document = Document.read(find_experiment(Path(experiment)))
    document = replace(document, flag="")  # errors then quote a setting without the command line's `-s` before it
    for key, value in settings.items():
        plain = to_plain(value, is_swept=key.partition(".")[0] == "sweep")
        document = document.override(f"{key}={json.dumps(plain)}")
    return validate_document(document, Path(document.source) if document.source else None)


def to_plain(value: Any, *, is_swept: bool = False) -> Any:
    """Convert a value to dicts, lists and scalars, as an experiment file has them.

    Args:
        is_swept: whether a list has the values of a sweep. Elsewhere a list of graphs is one schedule.

    Raises:
        ConfigError: a value of another type, or a function without a name that can be imported.
    """
    if value is None or isinstance(value, str | bool | int | float):
        return value
    if isinstance(value, Mapping) and (turns := list_turns(value.get("name"))):
        # The keys that name the edges' attributes are applied here, since the list of edges has only their result.
        keys = {key: to_plain(value[key]) for key in (BANDWIDTH, LATENCY) if key in value}
        others = {key: item for key, item in value.items() if key != "name" and key not in keys}
        _, link_keys = take_link_keys(validate_sections(topology={"name": LISTED_EDGES, **keys}).topology)
        return _list_edges(turns, link_keys) | {str(key): to_plain(item) for key, item in others.items()}
    if isinstance(value, Mapping):
        return {str(key): to_plain(item, is_swept=is_swept or key == "sweep") for key, item in value.items()}
    if (turns := list_turns(value)) and (isinstance(value, nx.Graph) or not is_swept):
        return _list_edges(turns)
    if isinstance(value, list | tuple):
        return [to_plain(item) for item in value]
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    if isinstance(value, PathLike):
        return str(value)
    if callable(value):
        return _name_code(value)
    raise ConfigError(
        f"found a {type(value).__name__}; required: a string, number, list, mapping, function, class or graph"
    )


def _list_edges(turns: Sequence[nx.Graph], link_keys: LinkKeys | None = None) -> dict[str, Any]:
    """Return the topology section of a networkx graph, or of several that apply in turn."""
    raw = RawTopology(turns, GIVEN, link_keys=link_keys or {})
    graphs = prepare_graphs(raw, count_nodes(turns), keeps_partial_links=True)
    for graph in graphs:
        if FAULT in graph.graph:
            warnings.warn(graph.graph[FAULT], Notice, stacklevel=2)
    section: dict[str, Any] = {"name": LISTED_EDGES}
    if any(graph.is_directed() for graph in graphs):
        section["directed"] = True
        graphs = [graph.to_directed() for graph in graphs]
    edges = [[_list_edge(*edge) for edge in graph.edges(data=True)] for graph in graphs]
    section |= {"edges": edges[0]} if len(edges) == 1 else {"turns": edges}
    if len(turns) == 1 and (label := " ".join(str(turns[0].name).split())[:60]):
        section["label"] = label
    return section


def _list_edge(i: int, j: int, data: Mapping[str, float]) -> list[Any]:
    """Return an edge as the topology `edges` lists it: alone, with its weight, or with its attributes."""
    if data.keys() - {"weight"}:
        return [i, j, {key: "unlimited" if value == inf else value for key, value in data.items()}]
    return [i, j, *data.values()]


def _name_code(code: Any) -> str:
    """Return the name of a function or class in an experiment file: `module:name`, or `module.Name` for optimizers."""
    is_optimizer = isinstance(code, type) and issubclass(code, Optimizer)
    return name_code(code).replace(":", "." if is_optimizer else ":")


@contextmanager
def write_experiment(loaded: LoadedExperiment, folder: Path) -> Iterator[tuple[Path, list[str]]]:
    """Yield a file from which another process can load the experiment, and the overrides to apply, as `key=value`.

    `experiments.py` uses both to start real ranks, and in a simulation to state the command that reproduces the run.

    For an experiment that came from a file, nothing is written: that file is yielded, with the settings given to `load`
    as overrides. An experiment that came from a mapping is written with its settings into the run folder `folder`. If
    the folder was created for this and nothing else is written there, it is removed at the end.
    """
    document = loaded.document
    if document.source:
        tree: Any = document.tree
        settings = {path: reduce(getitem, path, tree) for path in document.overrides}
        options = [f"{'.'.join(map(str, path))}={json.dumps(value)}" for path, value in settings.items()]
        yield Path(document.source), options
        return
    file = folder / EXPERIMENT_FILE
    refuse_existing(file, _has_run(folder), "it belongs to no run, so give another folder as `out`")
    is_new = not folder.exists()
    folder.mkdir(parents=True, exist_ok=True)
    earlier_content = file.read_bytes() if file.exists() else None
    write_json(file, document.tree | {"name": loaded.experiment.name, "root": str(loaded.experiment.folder)})
    try:
        yield file, []
    except ConfigError:  # the folder may be that of another run, which must keep its own file
        if earlier_content is not None:
            file.write_bytes(earlier_content)
        raise
    finally:
        if earlier_content is None and not _has_run(folder):
            file.unlink(missing_ok=True)
        if is_new:
            with suppress(OSError):  # unless it is empty
                folder.rmdir()


def _has_run(folder: Path) -> bool:
    """Whether a run, a comparison or a sweep has begun in a folder."""
    return bool(read_start(folder)) or (folder / SWEEP_FILE).exists()
