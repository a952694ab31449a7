"""A small experiment, simulated and on processes."""

from pathlib import Path
from typing import Any

import yaml
from torch import Tensor

from decentral.config.loading import load_experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import experiment_digest, run_rank, simulate
from decentral.experiment.tasks.objective import flat_parameters
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks

NODES = 4

DIGITS: dict[str, Any] = {
    "nodes": NODES,
    "rounds": 15,
    "batch_size": 16,
    "evaluate_every": 5,
    "data": "digits",
    "partition": {"name": "dirichlet", "alpha": 0.5},
    "model": {"name": "mlp", "hidden": [32]},
    "optimizer": {"lr": 0.1, "momentum": 0.9, "weight_decay": 1e-4},
    "topology": "ring",
    "algorithm": "dsgd",
}


def prepared(folder: Path, *parts: dict[str, Any]) -> tuple[PreparedRun, int]:
    """The file's own method, made ready, and the experiment's digest; later parts replace keys of earlier ones."""
    tree = {key: value for part in parts for key, value in part.items()}
    path = folder / "experiment.yaml"
    path.write_text(yaml.safe_dump(tree))
    experiment = load_experiment(path).experiment
    return prepare(experiment, resolve_methods(experiment)[0], seed=experiment.seeds[0]), experiment_digest(experiment)


def simulated(ready: PreparedRun) -> tuple[list[Tensor], list[Evaluation]]:
    seen: list[Evaluation] = []
    modules = simulate(ready, seen.append)
    return [flat_parameters(modules[node]) for node in sorted(modules)], seen


def on_processes(ready: PreparedRun, run: int, wire: str = "gloo") -> tuple[list[Tensor], list[Evaluation]]:
    seen: list[Evaluation] = []

    def work(world: World) -> Tensor:
        return flat_parameters(run_rank(world, ready, epoch=1, run=run, observe=seen.append)[world.rank])

    return on_ranks(NODES, work, wire=wire), seen
