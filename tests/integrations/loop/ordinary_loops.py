"""Wrapped loops with the settings of an experiment."""

from pathlib import Path
from typing import Any, get_args

import torch
import yaml
from torch import Tensor
from torch.nn.functional import cross_entropy

from decentral.algorithms.gossip.hierarchical import GroupExchange
from decentral.config.loading import load_experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare
from decentral.experiment.tasks.objective import flat_parameters
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.integrations.loop.methods import (
    CENTRAL,
    COMPRESSED,
    CONTROLLED,
    CORRECTED,
    LITTLE,
    METHODS,
    OWNING,
    SLOW,
    SUMMED,
)

NODES = 4

DIGITS: dict[str, Any] = {
    "nodes": NODES,
    "rounds": 12,
    "batch_size": 16,
    "data": "digits",
    "partition": {"name": "dirichlet", "alpha": 0.5},
    "model": {"name": "mlp", "hidden": [32]},
    "optimizer": {"lr": 0.1, "momentum": 0.9, "weight_decay": 1e-4},
    "topology": "ring",
}


def prepared(folder: Path, algorithm: Any, **more: Any) -> PreparedRun:
    path = folder / "experiment.yaml"
    path.write_text(yaml.safe_dump({**DIGITS, "algorithm": algorithm, **more}))
    experiment = load_experiment(path).experiment
    return prepare(experiment, resolve_methods(experiment)[0], seed=0)


def in_ordinary_loops(
    ready: PreparedRun, algorithm: Any, steps: int, wire: str = "gloo", device: str = "cpu"
) -> list[Tensor]:
    """Each rank's model after a loop as a user writes it, over the same samples as the simulator's node."""

    def work(world: World) -> Tensor:
        session, task = Session(world), ready.task
        module = task.build_module().to(device)
        inner = ready.optimizer_factory.constructor(module.parameters(), **ready.optimizer_factory.options)
        samples, graph = len(task.shards[world.rank]), ready.method.topology.name
        model, optimizer = session.wrap(module, inner, algorithm=algorithm, topology=graph, samples=samples)
        taken = task.build_batches(world.rank)
        for _ in range(steps):
            inputs, targets = taken.next()
            cross_entropy(model(inputs.to(device)), targets.to(device)).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            optimizer.zero_grad()
        session.close()
        return flat_parameters(model).cpu()

    return on_ranks(NODES, work, wire=wire)


def same(ours: list[Tensor], theirs: list[Tensor], tolerance: float = 0.0) -> bool:
    return all(torch.allclose(one, other, rtol=0, atol=tolerance) for one, other in zip(ours, theirs, strict=True))


GROUPED: dict[str, dict[str, Any]] = {
    **METHODS,
    **{
        f"pairs by {between}": {"name": "hierarchical", "group": 2, "between": between}
        for between in get_args(GroupExchange)
    },
}

BARE = {"lr": 0.05, "weight_decay": 1e-4}

MORE = CORRECTED | CONTROLLED | OWNING | COMPRESSED | SUMMED | SLOW | LITTLE | CENTRAL
