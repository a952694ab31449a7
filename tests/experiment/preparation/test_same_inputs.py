"""Ranks that draw their inputs without a seed: found at once, or made the same."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml

from decentral.config.loading import load_experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import ConfigError
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import run_rank
from decentral.experiment.tasks.objective import flat_parameters
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.experiment.notices import TARGETS, ignore

NODES = 3
OWN = """\
import networkx as nx
import numpy as np
import torch
from torch import nn

from decentral.data.loading import Data, half_mean_squared_error


def model():
    net = nn.Sequential(nn.Flatten(), nn.Linear(64, 10), nn.BatchNorm1d(10))
    with torch.no_grad():
        net[1].weight.copy_(torch.from_numpy(np.random.normal(size=(10, 64))))
        net[2].running_mean.copy_(torch.from_numpy(np.random.normal(size=10)))
    return net


def widths():
    hidden = int(np.random.randint(8, 1000))
    return nn.Sequential(nn.Flatten(), nn.Linear(64, hidden), nn.Linear(hidden, 10))


def samples():
    x = torch.from_numpy(np.random.normal(size=(30, 2)))
    return x, x.sum(1), -x, -x.sum(1)


def dealt():
    x = torch.arange(30.0)[:, None]
    shards = torch.from_numpy(np.random.permutation(30)).chunk(3)
    return Data(x, x, x + 0.5, x + 0.5, half_mean_squared_error, None, shards=shards)
"""
GRAPHS = {
    "weights": """\
import networkx as nx
import numpy as np

WEIGHTS = "given"


def build(nodes: int) -> nx.Graph:
    graph = nx.cycle_graph(nodes)
    for edge in graph.edges:
        graph.edges[edge]["weight"] = float(np.random.uniform(0.1, 0.4))
    return graph
""",
    "schedule": """\
import networkx as nx
import numpy as np

WEIGHTS = "given"
WEIGHT = float(np.random.uniform(0.1, 0.4))


def build(nodes: int) -> nx.Graph:
    return nx.complete_graph(nodes)


def schedule(turn: int, nodes: int) -> list[tuple[int, int, float]]:
    return [(0, 1, WEIGHT), (1, 2, 0.3)]
""",
}
DIGITS = {"nodes": NODES, "rounds": 2, "data": "digits", "model": "linear", "algorithm": "dsgd", "topology": "ring"}


def by_each(folder: Path, **sections: Any) -> list[PreparedRun]:
    """The experiment's method as each rank prepares it for itself."""
    (folder / "own_inputs.py").write_text(OWN)
    for name, text in GRAPHS.items():
        (folder / f"{name}.py").write_text(text)
    file = folder / "experiment.yaml"
    file.write_text(yaml.safe_dump({**DIGITS, **sections}))
    experiment = load_experiment(file).experiment
    return [prepare(experiment, resolve_methods(experiment)[0], seed=0) for _ in range(NODES)]


def run_each(ready: list[PreparedRun], observe: Callable[[Evaluation], None]) -> list[torch.Tensor]:
    def work(world: World) -> torch.Tensor:
        return flat_parameters(run_rank(world, ready[world.rank], epoch=1, run=7, observe=observe)[world.rank])

    return on_ranks(NODES, work, wire="shared-memory")


@pytest.mark.parametrize(
    ("sections", "fault"),
    [
        ({"topology": "./weights.py"}, "has a different graph, mixing weights or participation trace than node 0"),
        ({"topology": "./schedule.py"}, "has a different graph, mixing weights or participation trace than node 0"),
        ({"model": "own_inputs:widths"}, "built a model with different layers than node 0"),
        ({"data": "own_inputs:samples"}, "loaded different samples than node 0"),
        ({"data": "own_inputs:dealt"}, "assigns the samples to nodes differently than node 0"),
    ],
    ids=["weights", "schedule", "shapes", "samples", "shards"],
)
@ignore(TARGETS)
def test_what_is_drawn_without_a_seed_is_refused_by_all(tmp_path: Path, sections: dict[str, Any], fault: str) -> None:
    """Otherwise ranks would wait for neighbors that they alone have, or average with weights of their own."""
    with pytest.raises(ConfigError, match=rf"node \d {fault}.*seed all random number generators"):
        run_each(by_each(tmp_path, **sections), lambda row: None)


@pytest.mark.parametrize("algorithm", ["dsgd", "allreduce"])
@pytest.mark.long_except("allreduce")
def test_all_nodes_begin_with_the_model_of_node_0(tmp_path: Path, algorithm: str) -> None:
    ready = by_each(tmp_path, model="own_inputs:model", algorithm=algorithm)
    first = flat_parameters(ready[0].task.initial_model).clone()
    assert not torch.equal(first, flat_parameters(ready[1].task.initial_model))
    seen: list[Evaluation] = []
    models = run_each(ready, seen.append)
    assert seen[0].consensus_distance == pytest.approx(0, abs=1e-5)
    assert all(torch.equal(flat_parameters(one.task.initial_model), first) for one in ready)
    means = [dict(one.task.initial_model.named_buffers())["2.running_mean"] for one in ready]
    assert torch.equal(means[0], means[1])
    if algorithm == "allreduce":
        assert torch.allclose(models[0], models[1])
