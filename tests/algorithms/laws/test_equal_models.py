"""Mixing equal models changes no bit, and a parameter that never gets a gradient stays where it is.

In floating point, `x/3 + x/3 + x/3` is not x. With that sum such a parameter would creep in each round, and methods
that normalize the change of the model, such as qg-dadam, would take full steps along that noise. In experiments, weight
decay must not shrink it either.
"""

from typing import Any

import pytest
import torch

from decentral.config.registry import class_of
from decentral.errors import Notice
from decentral.integrations.loop.session import Session
from tests.algorithms.laws.equal_models import Net, choose_optimizer, list_moved, train_in_experiment
from tests.algorithms.laws.methods import (
    IN_OWN_LOOPS,
    build_settings,
    build_wrap_arguments,
    prepare_run,
    run_in_sessions,
)
from tests.experiment.checkpoint.runs import VARIATIONS
from tests.experiment.preparation.local_settings.methods import SIMULATED
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

LONG = pytest.mark.long

NOISE = "it adds noise to every number: that a parameter has no gradient is among what it must hide"
EXCEPTIONS = {
    "dp-sgd": NOISE,
    "diff2": NOISE,
    "ecd": "it compresses the model itself, and takes the compressed mean for the next model",
}
"""Methods that move equal models, by their equations."""

MOVE_UNUSED = {
    **EXCEPTIONS,
    "deepsqueeze": "it compresses the model itself, so that a number's error may depend on the numbers that train",
}
"""Methods that may move a parameter without a gradient while others train."""

FURTHER: dict[str, dict[str, Any]] = {
    **{name: keys for name, keys in VARIATIONS.items() if isinstance(keys.get("algorithm"), dict)},
    "bf16 messages": {"algorithm": {"name": "dsgd", "compression": "bf16"}},
    "fp16 messages": {"algorithm": {"name": "dsgd", "compression": "fp16", "order": "adapt-while-communicate"}},
    "groups of three": {"algorithm": {"name": "hierarchical", "group": 3}, "nodes": 9},
    "slices": {"algorithm": {"name": "hierarchical", "group": 3, "between": "slices"}, "nodes": 9},
    "unweighed pushes": {
        "algorithm": {"name": "async-gradient-push", "weigh": False},
        "clock": {"gradient_s": [1.0, 1.3, 40.0]},
        "rounds": 100,
    },
    "pull": {"algorithm": {"name": "noloco", "every": 2, "pull": 0.3}},
    "proximal": {"algorithm": {"name": "walkman", "variant": "proximal", "inner_steps": 2}},
    "five tokens": {"algorithm": {"name": "mcgd", "tokens": 5, "meeting": "average"}},
    "fedavg of seven": {"algorithm": {"name": "fedavg", "every": 2}, "nodes": 7},
    "star in float64": {"algorithm": {"name": "qg-dadam"}, "topology": "star", "nodes": 7, "dtype": "float64"},
}
"""Options that mix by other code than a method's default."""


def train_in_own_loop(session: Session, name: str, gain: float) -> set[str]:
    generator = torch.Generator().manual_seed(session.world.rank)
    model, (kind, options) = Net(gain), choose_optimizer(name, gain)
    optimizer = getattr(torch.optim, kind)(model.parameters(), **options)
    samples = 10 + session.world.rank if class_of(name).weighs_samples else None
    model, optimizer = session.wrap(model, optimizer, **build_wrap_arguments(name), samples=samples)
    first = {key: value.clone() for key, value in model.state_dict().items()}
    for _ in range(5):
        optimizer.zero_grad()
        (model(torch.randn(4, 64, generator=generator)) - 1).square().mean().backward()
        optimizer.step()
    moved = list_moved(first, [model.state_dict()])
    with session.find_wrapped(model).use_average(20.0):
        return moved | list_moved(first, [model.state_dict()])


def run_experiments(gain: float) -> dict[str, set[str]]:
    return {name: train_in_experiment(name, gain, rounds=6) for name in SIMULATED}


def run_further_options(gain: float) -> dict[str, set[str]]:
    moved = {}
    for case, settings in FURTHER.items():
        if (name := settings["algorithm"]["name"]) not in MOVE_UNUSED:
            moved[f"{name}: {case}"] = train_in_experiment(name, gain, **{"rounds": 6} | settings)
    return moved


def run_own_loops(gain: float) -> dict[str, set[str]]:
    wire = "shared-memory" if gain else "gloo"  # whose all-reduce adds equal models in its own order
    results = run_in_sessions(IN_OWN_LOOPS, lambda session, name: train_in_own_loop(session, name, gain), wire)
    return {name: set().union(*by_rank) for name, by_rank in results.items()}


def test_a_method_that_takes_all_samples_says_what_the_batch_size_is_for() -> None:
    with pytest.warns(Notice, match="batch_size does not affect the result of diff2, which uses all samples"):
        prepare_run(build_settings("diff2"))


@IGNORE_NOTICES_OF_METHODS
@pytest.mark.filterwarnings("ignore:the learning-rate schedule has", "ignore:the first .* found no gradient")
@pytest.mark.parametrize(
    "gain", [pytest.param(1.0, id="a layer without gradient"), pytest.param(0.0, id="no gradient", marks=LONG)]
)
@pytest.mark.parametrize(
    "run", [run_experiments, pytest.param(run_further_options, marks=LONG), pytest.param(run_own_loops, marks=LONG)]
)
def test_what_has_no_gradient_keeps_its_bits(run: Any, gain: float) -> None:
    moved = run(gain)
    exceptions = MOVE_UNUSED if gain else EXCEPTIONS
    lawful = {"used"} if gain else set()
    assert {name: layers for name, layers in moved.items() if layers != lawful and name not in exceptions} == {}
    assert [name for name in EXCEPTIONS if moved.get(name) == lawful] == [], "these need no exception"
