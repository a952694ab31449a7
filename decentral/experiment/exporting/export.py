"""Export one model of a run: a node's model, the best one, or the average of all.

`load_run_models` opens a run folder, `select_model` reads or computes one model, and `write_model` saves it. The
`decentral export` command and the Python API reach the first two through `matched_export.load_model`.
"""

import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from pydantic import ValidationError
from safetensors import SafetensorError, safe_open
from safetensors.torch import load

from decentral.algorithms.hub.hub_method import HUB
from decentral.config.registry import METHODS, class_of
from decentral.errors import ConfigError, Notice
from decentral.experiment.checkpoint.store import METRICS_FILE, CheckpointStore
from decentral.experiment.preparation.local_settings.sparsity import deploy_saved
from decentral.experiment.preparation.participation import has_server
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.results.privacy_ledger import read_ledger
from decentral.experiment.results.reading import read_evaluations
from decentral.experiment.results.run_folder import AVERAGED_MODEL_FILE, locate_model, read_run_settings
from decentral.runtime.averaged_model import StateDict, to_summation_dtype
from decentral.runtime.tensor_files import write_tensors


@dataclass(frozen=True)
class RunModels:
    """The models of all nodes at one round of a run. They are read from disk only when they are needed.

    Attributes:
        name: name of the experiment.
        round: the round after which the models were saved.
        nodes: number of nodes, including failed ones.
        last_evaluation: latest evaluation up to this round.
        read_model: reads a node's model: parameters and buffers by the module's own names.
        model_walks: whether the model moves from node to node, so that each node has the version that it saw last.
        has_hub: whether node 0 keeps the only trained model, and trains nothing itself.
        read_averaged_model: reads the averaged model that was evaluated last; None if the run has not kept it.
        deploy: takes a model and its node, and returns the model in its final form: with the run's sparsity, and with
            tied weights under all their names. Only a checkpoint's models need this.
        read_buffers: reads a node's buffers other than running statistics, which the averaged model takes from one
            node. Only a checkpoint's models need this too.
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
    read_buffers: Callable[[int], StateDict] = lambda _node: {}


def refuse_comparison(folder: Path) -> None:
    """Raise ConfigError if `folder` holds a comparison and not a single run. The error names one of its runs."""
    if (folder / "config.json").exists():
        return
    if first := min(folder.glob("*/seed-*/config.json"), default=None):
        raise ConfigError(f"{folder} is the folder of a comparison; give one of its runs, such as {first.parent}")


def load_run_models(run: Path, wanted: str | None) -> RunModels:
    """Load a run's final models, or the models of one of its checkpoints.

    Args:
        run: the run folder.
        wanted: name of a checkpoint. With None the final models are taken, or the newest checkpoint of an unfinished
            run.

    Raises:
        ConfigError: there is no such run or checkpoint, or one of its files is missing or changed.
    """
    refuse_comparison(run)
    if wanted is None and (any((run / "models").glob("*.safetensors")) or (run / AVERAGED_MODEL_FILE).exists()):
        return _load_finished_run(run)
    return _load_checkpoint(run, wanted)


def _load_checkpoint(run: Path, wanted: str | None) -> RunModels:
    checkpoints = CheckpointStore(run)
    manifest = checkpoints.read_manifest(checkpoints.select_round(wanted))
    evaluations = checkpoints.read_metrics(manifest)
    experiment = manifest.experiment

    def read_model(node: int) -> StateDict:
        return checkpoints.read_snapshot(manifest, node).model_state_dict()

    def deploy(dense: StateDict, node: int) -> StateDict:
        snapshot = checkpoints.read_snapshot(manifest, node)
        deployed = deploy_saved(dense, experiment, snapshot.layout)
        if not snapshot.names:
            return deployed
        return {name: deployed[stored_name] for name, stored_name in snapshot.names.items()}

    def read_buffers(node: int) -> StateDict:
        snapshot = checkpoints.read_snapshot(manifest, node)
        trained = {block.name for block in snapshot.layout}
        model = snapshot.model_state_dict()
        return {name: tensor for name, tensor in model.items() if name not in trained and not _is_statistic(name)}

    has_hub = _has_hub(experiment)
    # If the hub's snapshot has running statistics that fit its model, they need not be averaged from the other nodes.
    has_hub_statistics = has_hub and checkpoints.read_snapshot(manifest, HUB).statistics
    return RunModels(
        name=str(experiment.get("name", run.name)),
        round=manifest.round,
        nodes=manifest.nodes,
        last_evaluation=evaluations[-1],
        read_model=read_model,
        model_walks=_model_walks(experiment),
        has_hub=has_hub,
        read_averaged_model=partial(read_model, HUB) if has_hub_statistics else None,
        deploy=deploy,
        read_buffers=read_buffers,
    )


def _load_finished_run(run: Path) -> RunModels:
    path = run / "config.json"
    try:
        config = read_run_settings(run)
        name = str(config["name"])
        nodes = int(config["nodes"])
        model_walks = _model_walks(config)
        has_hub = _has_hub(config)
        last = read_evaluations(run / METRICS_FILE)[-1]
    except (OSError, ValueError, KeyError, TypeError, IndexError, ValidationError) as error:
        raise ConfigError(f"{path}: not the record of a run ({error}); give the folder of one run") from error

    def read(file: Path) -> StateDict:
        try:
            return load(file.read_bytes())
        except (OSError, SafetensorError) as error:
            survivors = f"its {nodes} nodes that finish training"
            raise ConfigError(
                f"{file}: cannot be read ({error}); a run writes such a file for each of {survivors}"
            ) from error

    def read_model(node: int) -> StateDict:
        return read(locate_model(run, node))

    read_averaged_model = partial(read, run / AVERAGED_MODEL_FILE) if (run / AVERAGED_MODEL_FILE).exists() else None
    round = _read_unevaluated_round(run) or last.round
    return RunModels(name, round, nodes, last, read_model, model_walks, has_hub, read_averaged_model)


def _read_unevaluated_round(run: Path) -> int | None:
    """Return the round of a run's models if its final average has failed, so that no evaluation has that round."""
    for file in (run / "models").glob("node-*.safetensors"):
        with suppress(OSError, SafetensorError), safe_open(file, "pt") as model:
            round = (model.metadata() or {}).get("round")
            return None if round is None else int(round)
    return None


def _model_walks(experiment: Mapping[str, Any]) -> bool:
    name = experiment["algorithm"]["name"]
    return name in METHODS and class_of(name).model_walks


def _has_hub(experiment: Mapping[str, Any]) -> bool:
    name = experiment["algorithm"]["name"]
    return has_server(experiment) or (name in METHODS and class_of(name).has_idle_hub)


def select_model(source: RunModels, which: str) -> tuple[StateDict, Mapping[str, str]]:
    """Return one model of a run, and the metadata for its file.

    Args:
        which: `average`, `best` or `node=3`. The average is the model whose accuracy the run records. Unless the method
            defines another average, it is the mean over nodes of all floating-point parameters and buffers, with the
            first node's other buffers. The best node is the one whose own model had the highest accuracy in the last
            evaluation, or the lowest test loss if there are no classes; in a tie it is the first.

    Raises:
        ConfigError: `which` has another value, there is no such node, a model file is missing, or the run has no
            averaged model.
    """
    if which == "average" and source.model_walks and source.read_averaged_model is None:
        raise ConfigError(
            "--model average: this run's model moves from node to node, and each node holds only the last version "
            f"that visited it; use --model best, or node=0 to node={source.nodes - 1}"
        )
    last = source.last_evaluation
    if which == "average" and not last.has_averaged_model:
        raise ConfigError(
            "--model average: this run's nodes have separate models, which have no average; use --model best, or "
            f"node=0 to node={source.nodes - 1}"
        )
    # Only asynchronous runs have `free_run`. Their `last.round` is a mean number of steps, so it is not compared.
    if which == "best" and last.free_run is None and last.round < source.round:
        warnings.warn(
            f"--model best: round {source.round} was not evaluated; using the node that was best after round "
            f"{last.round}",
            Notice,
            stacklevel=2,
        )
    node = None if which == "average" else _parse_node(source, which)
    # A hub's model is the run's averaged model. The hub does not train, so its own running statistics are not used.
    is_hub = source.has_hub and node == HUB
    model = build_averaged_model(source) if node is None or is_hub else source.read_model(node)
    metadata = {"format": "pt", "experiment": source.name, "round": str(source.round), "model": which}
    if node is None:  # the mean is over the nodes that did not fail
        return source.deploy(model, last.living_nodes[0]), metadata | {"nodes": str(len(last.living_nodes))}
    return source.deploy(model, node), metadata | {"nodes": str(source.nodes), "node": str(node)}


def _parse_node(source: RunModels, which: str) -> int:
    """Return the node that `best` or `node=3` means."""
    if which == "best":
        return find_best_node(source.last_evaluation)
    word, _, number = which.partition("=")
    if word == "node" and number.isdecimal() and int(number) < source.nodes:
        return int(number)
    raise ConfigError(f"--model {which}: required: average, best, or node=0 to node={source.nodes - 1}")


def find_best_node(evaluation: Evaluation) -> int:
    """Return the node whose own model was best in an evaluation."""
    if evaluation.node_accuracy is not None:
        return evaluation.node_accuracy.index(max(evaluation.accuracies))
    losses = [float("inf") if loss is None else loss for loss in evaluation.node_test_loss]
    return losses.index(min(losses))


def build_averaged_model(source: RunModels) -> StateDict:
    """Return the averaged model as the run evaluates it.

    If the run has kept no copy of it, the nodes' models are summed in ascending order, as in simulated runs.
    """
    if source.read_averaged_model is not None:
        return source.read_averaged_model()
    if source.has_hub:
        return _build_hub_model(source)
    nodes = source.last_evaluation.living_nodes
    return _average_models(source.read_model, nodes) | source.read_buffers(nodes[0])


def _build_hub_model(source: RunModels) -> StateDict:
    """Build the hub's model, with the running statistics of the nodes that train."""
    workers = [node for node in source.last_evaluation.living_nodes if node != HUB]
    mean = _average_models(source.read_model, workers)
    statistics = {name: tensor for name, tensor in mean.items() if _is_statistic(name)}
    return source.read_model(HUB) | statistics | source.read_buffers(workers[0])


def _is_statistic(name: str) -> bool:
    return name.rpartition(".")[2].startswith("running_")


def _average_models(read_model: Callable[[int], StateDict], nodes: Sequence[int]) -> StateDict:
    """Return the mean of the models of `nodes`, which are read one at a time to save memory.

    The arithmetic is that of `average_vectors`: a first pass computes the mean, and a second pass adds the mean
    deviation from it, which removes the rounding error.
    """
    first = read_model(nodes[0])
    mean = {
        name: to_summation_dtype(torch.zeros_like(tensor))
        for name, tensor in first.items()
        if tensor.is_floating_point()
    }
    for is_correction in (False, True):
        totals = {name: torch.zeros_like(tensor) for name, tensor in mean.items()}
        for model in map(read_model, nodes):
            for name, total in totals.items():
                total.add_(model[name] - mean[name])
        for name, total in totals.items():
            if is_correction:
                total.nan_to_num_(0, 0, 0)  # the deviation of an infinite number from its mean is NaN
            mean[name] += total.div_(len(nodes))
    return first | {name: tensor.to(first[name].dtype) for name, tensor in mean.items()}


def warn_if_not_private(run: Path) -> None:
    """Warn if a run of a private method claims no epsilon, since its model is likely to be published."""
    if reasons := [reason for entry in read_ledger(run) for reason in entry.voided_by]:
        warnings.warn(f"the exported file is not private: {reasons[0]}", stacklevel=2)


def write_model(path: Path, model: StateDict, metadata: Mapping[str, str]) -> None:
    """Write a model as safetensors, atomically."""
    write_tensors(path, {name: tensor.contiguous() for name, tensor in model.items()}, dict(metadata))
