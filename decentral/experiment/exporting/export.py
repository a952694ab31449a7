"""Export one model of a run: a node's model, the best one, or the average of all."""

import json
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from pydantic import ValidationError
from safetensors import SafetensorError
from safetensors.torch import load, save

from decentral.algorithms.hub.hub_method import HUB
from decentral.config.registry import METHODS, class_of
from decentral.errors import ConfigError, Notice
from decentral.experiment.checkpoint.store import METRICS_FILE, CheckpointStore
from decentral.experiment.local_training.sparsity import deploy_saved
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.results.reading import read_evaluations
from decentral.experiment.results.run_folder import AVERAGED_MODEL_FILE
from decentral.experiment.setup.participation import has_server
from decentral.runtime.atomic_write import write_atomically
from decentral.runtime.averaged_model import StateDict, to_summation_dtype


@dataclass(frozen=True)
class RunModels:
    """Models of a run at one round.

    Attributes:
        last_evaluation: latest evaluation up to this round.
        read_model: reads a node's model: parameters and buffers by the module's own names.
        model_walks: True if the model moves from node to node, so that each node has the one that it saw last.
        has_hub: True if node 0 keeps the only trained model, and trains nothing itself.
        read_averaged_model: reads the averaged model that was evaluated last; None if the run has not kept it.
        deploy: gives a checkpoint's model the run's sparsity and the names of tied weights, as final models have them.
    """

    name: str
    round: int
    nodes: int
    last_evaluation: Evaluation
    read_model: Callable[[int], StateDict]
    model_walks: bool = False
    has_hub: bool = False
    read_averaged_model: Callable[[], StateDict] | None = None
    deploy: Callable[[StateDict, int], StateDict] = lambda model, _node: model


def refuse_comparison(folder: Path) -> None:
    """Raise ConfigError, which names a run in it, if a folder is that of a comparison."""
    if not (folder / "config.json").exists() and (first := min(folder.glob("*/seed-*/config.json"), default=None)):
        raise ConfigError(f"{folder} is the folder of a comparison; give one of its runs, such as {first.parent}")


def load_run_models(run: Path, wanted: str | None) -> RunModels:
    """Load a run's final models, or those of a checkpoint: the one named `wanted`, or an unfinished run's newest.

    Raises:
        ConfigError: there is no such run or checkpoint, or one of its files is missing or changed.
    """
    refuse_comparison(run)
    if wanted is None and (any((run / "models").glob("*.safetensors")) or (run / AVERAGED_MODEL_FILE).exists()):
        return _load_finished_run(run)
    checkpoints = CheckpointStore(run)
    manifest = checkpoints.read_manifest(checkpoints.select_round(wanted))
    rows = checkpoints.read_metrics(manifest)
    name = str(manifest.experiment.get("name", run.name))

    def model(node: int) -> StateDict:
        return checkpoints.read_snapshot(manifest, node).model_state_dict()

    def deploy(dense: StateDict, node: int) -> StateDict:
        snapshot = checkpoints.read_snapshot(manifest, node)
        stored = deploy_saved(dense, experiment, snapshot.layout)
        return {name: stored[own] for name, own in snapshot.names.items()} if snapshot.names else stored

    experiment = manifest.experiment
    walks = _model_walks(experiment)
    has_hub = _has_hub(experiment)
    has_hub_statistics = has_hub and checkpoints.read_snapshot(manifest, HUB).statistics
    read_averaged_model = partial(model, HUB) if has_hub_statistics else None
    return RunModels(name, manifest.round, manifest.nodes, rows[-1], model, walks, has_hub, read_averaged_model, deploy)


def _load_finished_run(run: Path) -> RunModels:
    path = run / "config.json"
    try:
        config = json.loads(path.read_bytes())
        name, nodes, walks, has_hub = str(config["name"]), int(config["nodes"]), _model_walks(config), _has_hub(config)
        last = read_evaluations(run / METRICS_FILE)[-1]
    except (OSError, ValueError, KeyError, TypeError, IndexError, ValidationError) as error:
        raise ConfigError(f"{path}: not the record of a run ({error}); give the folder of one run") from error

    def read(file: Path) -> StateDict:
        try:
            return load(file.read_bytes())
        except (OSError, SafetensorError) as error:
            survivors = f"its {nodes} nodes that run to its end"
            raise ConfigError(f"{file}: cannot be read ({error}); a run leaves one for each of {survivors}") from error

    def model(node: int) -> StateDict:
        return read(run / "models" / f"node-{node}.safetensors")

    read_averaged_model = partial(read, run / AVERAGED_MODEL_FILE) if (run / AVERAGED_MODEL_FILE).exists() else None
    return RunModels(name, last.round, nodes, last, model, walks, has_hub, read_averaged_model)


def _model_walks(experiment: Mapping[str, Any]) -> bool:
    name = experiment["algorithm"]["name"]
    return name in METHODS and class_of(name).model_walks


def _has_hub(experiment: Mapping[str, Any]) -> bool:
    name = experiment["algorithm"]["name"]
    return has_server(experiment) or (name in METHODS and class_of(name).has_idle_hub)


def select_model(source: RunModels, which: str) -> tuple[StateDict, Mapping[str, str]]:
    """Select a model, and describe it for the metadata of its file.

    Args:
        which: `average`, `best` or `node=3`. The average is the model whose accuracy the run records: unless the method
            has another, the mean over nodes of all floating-point parameters and buffers, with the first node's other
            buffers. The best node has the highest own accuracy in the last evaluation, or the lowest own test loss if
            there are no classes; the first of equals.

    Raises:
        ConfigError: `which` has another value, there is no such node, a model file is missing, or the run has no
            averaged model.
    """
    if which == "average" and source.model_walks and source.read_averaged_model is None:
        raise ConfigError(
            "--model average: this run's model moves from node to node, and each node has kept what it saw last; use "
            f"--model best, or node=0 to node={source.nodes - 1}"
        )
    last = source.last_evaluation
    if which == "average" and not last.has_averaged_model:
        raise ConfigError(
            "--model average: this run's nodes have separate models, which have no average; use --model best, or "
            f"node=0 to node={source.nodes - 1}"
        )
    if which == "best" and last.free_run is None and last.round < source.round:
        warnings.warn(
            f"--model best: round {source.round} was not evaluated; the node is the one that was best after round "
            f"{last.round}",
            Notice,
            stacklevel=2,
        )
    node = None if which == "average" else _node(source, which)
    model = (
        build_averaged_model(source) if node is None or (source.has_hub and node == HUB) else source.read_model(node)
    )
    model = source.deploy(model, last.living_nodes[0] if node is None else node)
    nodes = len(last.living_nodes) if node is None else source.nodes  # the mean is over the nodes that did not fail
    metadata = {"experiment": source.name, "round": str(source.round), "model": which, "nodes": str(nodes)}
    return model, {"format": "pt"} | metadata | ({} if node is None else {"node": str(node)})


def _node(source: RunModels, which: str) -> int:
    if which == "best":
        return find_best_node(source.last_evaluation)
    word, _, number = which.partition("=")
    if word == "node" and number.isdecimal() and int(number) < source.nodes:
        return int(number)
    raise ConfigError(f"--model {which}: required: average, best, or node=0 to node={source.nodes - 1}")


def find_best_node(row: Evaluation) -> int:
    """Return the node whose own model was best in an evaluation."""
    if row.node_accuracy is not None:
        return row.node_accuracy.index(max(row.accuracies))
    losses = [float("inf") if loss is None else loss for loss in row.node_test_loss]
    return losses.index(min(losses))


def build_averaged_model(source: RunModels) -> StateDict:
    """Build the averaged model as the run evaluates it; without a copy, sum in ascending order as in simulated runs."""
    if source.read_averaged_model is not None:
        return source.read_averaged_model()
    if source.has_hub:
        return _build_hub_model(source)
    return _mean(source.read_model, source.last_evaluation.living_nodes)


def _build_hub_model(source: RunModels) -> StateDict:
    """Build the hub's model, with the running statistics of the nodes that train."""
    others = _mean(source.read_model, [node for node in source.last_evaluation.living_nodes if node != HUB])
    statistics = {name: tensor for name, tensor in others.items() if name.rpartition(".")[2].startswith("running_")}
    return source.read_model(HUB) | statistics


def _mean(model: Callable[[int], StateDict], nodes: Sequence[int]) -> StateDict:
    """Return the mean of some nodes' models, with the arithmetic of `average_vectors`; one is in memory at a time."""
    first = model(nodes[0])
    mean = {
        name: to_summation_dtype(torch.zeros_like(part)) for name, part in first.items() if part.is_floating_point()
    }
    for is_correction in (False, True):
        totals = {name: torch.zeros_like(part) for name, part in mean.items()}
        for parts in map(model, nodes):
            for name, total in totals.items():
                total.add_(parts[name] - mean[name])
        for name, total in totals.items():
            mean[name] += (total.nan_to_num_(0, 0, 0) if is_correction else total).div_(len(nodes))
    return first | {name: part.to(first[name].dtype) for name, part in mean.items()}


def write_model(path: Path, model: StateDict, metadata: Mapping[str, str]) -> None:
    """Write a model as safetensors, atomically."""
    write_atomically(path, save({name: t.contiguous().clone() for name, t in model.items()}, metadata=dict(metadata)))
