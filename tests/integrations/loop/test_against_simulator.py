"""Four ranks, each with a loop as a user writes it: what they learn is what the simulator learns."""

from collections.abc import Mapping
from dataclasses import replace
from itertools import cycle
from pathlib import Path
from typing import Any, get_args

import pytest
import torch
import yaml
from torch import Tensor
from torch.nn.functional import cross_entropy

from decentral.algorithms.gossip.hierarchical import GroupExchange
from decentral.config.loading import load_experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.experiment.run import simulate
from decentral.experiment.setup.preparation import PreparedRun, prepare
from decentral.experiment.training.objective import flat_parameters
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from decentral.runtime.planning.method_loading import build_user_algorithm
from tests.algorithms.contract.ranks import WIRES, on_ranks
from tests.integrations.loop.every_method import WIRE
from tests.integrations.loop.methods import (
    CENTRAL,
    COMPRESSED,
    CONTROLLED,
    CORRECTED,
    LITTLE,
    METHODS,
    OWNING,
    REDUCING,
    SLOW,
    SUMMED,
    Doubling,
    Drifting,
    TwoGradients,
)
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = IGNORE_NOTICES_OF_METHODS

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
OWN: dict[str, tuple[Any, dict[str, Any]]] = {
    "a memory, and a gradient elsewhere": ({"name": Drifting, "decay": 0.25}, {"decay": 0.25}),
    "two gradients a round": (TwoGradients, {}),
    "a gradient changed in place": (Doubling, {}),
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


QUICK = {"dsgd adapt-while-communicate": "colored", "pairs by ranks": "gloo"}
WIRE_BY_CASE = dict(zip(GROUPED, cycle(WIRES))) | QUICK
"""The methods take turns on the transports; tests/algorithms/contract has each of them on all."""


def check_against_simulator(folder: Path, algorithm: Mapping[str, Any], wire: str, **more: Any) -> None:
    """Bit for bit; baselines that use the engine's all-reduce up to the order of its sums."""
    rounds = max(5, 2 * algorithm.get("every", 1) + 1)
    ready = prepared(folder, algorithm, rounds=rounds, evaluate_every=rounds, **more)
    modules = simulate(ready, lambda _: None)
    expected = [flat_parameters(modules[node]) for node in range(NODES)]
    models = in_ordinary_loops(ready, algorithm, rounds, wire)
    assert same(models, expected, 1e-6 if algorithm["name"] in REDUCING else 0.0)
    assert not torch.equal(models[0], ready.task.initial_vector())


@pytest.mark.long_except(*QUICK)
@pytest.mark.parametrize(("case", "wire"), WIRE_BY_CASE.items(), ids=WIRE_BY_CASE)
def test_a_wrapped_loop_is_the_simulator(case: str, wire: str, tmp_path: Path) -> None:
    check_against_simulator(tmp_path, GROUPED[case], wire)


BARE = {"lr": 0.05, "weight_decay": 1e-4}


MORE = CORRECTED | CONTROLLED | OWNING | COMPRESSED | SUMMED | SLOW | LITTLE | CENTRAL


@pytest.mark.long_except("tracking mixed")  # test_whole_registry compares every method with the simulator
@pytest.mark.parametrize("algorithm", MORE.values(), ids=MORE)
def test_so_is_one_that_corrects_its_steps_or_takes_them_itself(algorithm: Mapping[str, Any], tmp_path: Path) -> None:
    optimizer = BARE if algorithm in OWNING.values() else DIGITS["optimizer"]
    topology = "tree" if algorithm["name"] == "relay-sgd" else "ring"
    check_against_simulator(tmp_path, algorithm, WIRE, optimizer=optimizer, topology=topology)


@pytest.mark.parametrize(("named", "options"), OWN.values(), ids=OWN)
def test_so_is_one_with_an_algorithm_of_the_users_own(named: Any, options: dict[str, Any], tmp_path: Path) -> None:
    rounds = 3
    ready = prepared(tmp_path, "dsgd", rounds=rounds, evaluate_every=rounds)
    kind = named["name"] if isinstance(named, dict) else named
    algorithm = build_user_algorithm(kind, options, ready.optimizer_factory, "own", ())
    modules = simulate(replace(ready, algorithm=algorithm), lambda _: None)
    steps = rounds * (2 if kind is TwoGradients else 1)
    assert same(in_ordinary_loops(ready, named, steps, WIRE), [flat_parameters(modules[node]) for node in range(NODES)])
