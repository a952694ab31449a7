"""Four ranks, each with a loop as a user writes it: what they learn is what the simulator learns."""

from collections.abc import Mapping
from dataclasses import replace
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest
import torch

from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import flat_parameters
from decentral.runtime.planning.method_loading import build_user_algorithm
from tests.algorithms.contract.ranks import WIRES
from tests.integrations.loop.every_method import WIRE
from tests.integrations.loop.methods import (
    OWNING,
    REDUCING,
    Doubling,
    Drifting,
    TwoGradients,
)
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.ordinary_loops import BARE, DIGITS, GROUPED, MORE, NODES, in_ordinary_loops, prepared, same

pytestmark = IGNORE_NOTICES_OF_METHODS


OWN: dict[str, tuple[Any, dict[str, Any]]] = {
    "a memory, and a gradient elsewhere": ({"name": Drifting, "decay": 0.25}, {"decay": 0.25}),
    "two gradients a round": (TwoGradients, {}),
    "a gradient changed in place": (Doubling, {}),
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
