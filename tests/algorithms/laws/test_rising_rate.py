"""A learning rate that falls to 0, or nearly, and rises again does no harm.

Methods such as qg-dsgdm and qg-gutm divide a change of the model by the rate, although what mixing adds to it does not
fall with the rate. The next larger rate would multiply that quotient.

A method obeys the law if its worst model is no worse than that of dsgd with the same schedule. Some learn more slowly
than dsgd at any rate: they must be no worse than they are at a constant rate with the same sum, in as many rounds or at
the full rate.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from math import cos, inf, pi
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from decentral.algorithms import ROBUST_METHODS
from decentral.algorithms.rising_rate import Rescaling
from decentral.config.registry import METHODS, class_of
from decentral.integrations.loop.session import Session
from tests.algorithms.laws.methods import (
    IN_OWN_LOOPS,
    build_settings,
    build_wrap_arguments,
    run_in_sessions,
)
from tests.algorithms.laws.rising_rates import JUMPS, is_harmed, train_in_experiment
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = IGNORE_NOTICES_OF_METHODS

EXCEPTIONS = {"ddp": "it is not simulated; its steps are those of torch's optimizer, as allreduce's are"}


COSINE = [(1 + cos(pi * t / 12)) / 2 for t in range(12)]
WARM_UP = [0, 0.25, 0.5, 0.75, 1, 1]
CYCLES = [*COSINE[::-1], *COSINE, 0, *COSINE[::-1], *COSINE, *COSINE[:3], *WARM_UP * 2, *[0, 1] * 2, 1, 1, 1, 1]
"""One cycle, a cosine past its end, a warm restart, a warm-up in each cycle, and 0 in every other round."""

FURTHER: list[dict[str, Any]] = [
    {"name": "walkman", "variant": "proximal", "inner_steps": 2},
    {"name": "qg-dsgdm", "nesterov": False},
    {"name": "slowmo", "every": 2, "average": "none"},
    {"name": "consensus-control", "of": "qg-dsgdm", "target": 3, "relative": True},
]
"""Options that use the rate by other code than a method's default."""

SAFEGUARDS = {name: "rescale" for name in METHODS if issubclass(class_of(name), Rescaling)}
SAFEGUARDS["econtrol"] = "by_peak_rate"
WITHOUT_OWN_LOOP = [name for name in METHODS if name not in IN_OWN_LOOPS]
"""The other methods meet JUMPS in their own loops."""


@pytest.mark.parametrize(
    ("factors", "names"),
    [
        pytest.param(JUMPS, SAFEGUARDS, id="jumps, methods with a safeguard"),
        pytest.param(JUMPS, WITHOUT_OWN_LOOP, id="jumps, methods without an own loop", marks=pytest.mark.long),
        pytest.param(CYCLES, METHODS, id="cycles", marks=pytest.mark.long),
    ],
)
def test_no_method_is_harmed_in_an_experiment(factors: list[float], names: Iterable[str], tmp_path: Path) -> None:
    train = partial(train_in_experiment, folder=tmp_path)
    cases = {name: partial(train, name) for name in names if name not in EXCEPTIONS}
    cases |= {str(section): partial(train, section["name"], algorithm=section) for section in FURTHER}
    dsgd_loss = train("dsgd", factors)
    assert [case for case, train_case in cases.items() if is_harmed(train_case, factors, dsgd_loss)] == []


def train_in_own_loop(session: Session, name: str, factors: Sequence[float]) -> float:
    """Return the loss of this rank's model on all classes; it trains on one, with two groups of parameters."""
    generator = torch.Generator().manual_seed(0)
    targets = torch.arange(240) % 3
    inputs = torch.randn(3, 10, generator=generator)[targets] + torch.randn(240, 10, generator=generator)
    model = nn.Linear(10, 3)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.1, generator=generator)
    groups = [{"params": [model.weight], "weight_decay": 1e-3}, {"params": [model.bias]}]
    arguments = build_wrap_arguments(name)
    if arguments["topology"] == "ring" and name not in ROBUST_METHODS:  # which need two neighbors
        arguments["topology"] = "star"  # on a ring of three, all models are the same
    samples = 80 if class_of(name).weighs_samples else None
    wrapped, optimizer = session.wrap(model, torch.optim.SGD(groups, lr=0.05), **arguments, samples=samples)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: factors[step % len(factors)])
    for _ in factors:
        batch = 3 * torch.randint(80, (16,), generator=generator) + session.world.rank
        optimizer.zero_grad()
        nn.functional.cross_entropy(wrapped(inputs[batch]), targets[batch]).backward()
        optimizer.step()
        scheduler.step()
    with torch.no_grad():
        return nn.functional.cross_entropy(wrapped(inputs), targets).nan_to_num(inf).item()


def train_in_own_loops(name: str, factors: Sequence[float]) -> float:
    return max(run_in_sessions([name], partial(train_in_own_loop, factors=factors))[name])


@pytest.mark.long
def test_no_method_is_harmed_in_an_own_loop() -> None:
    factors = JUMPS + CYCLES[12:]
    dsgd_loss = train_in_own_loops("dsgd", factors)
    assert [name for name in IN_OWN_LOOPS if is_harmed(partial(train_in_own_loops, name), factors, dsgd_loss)] == []


def test_quasi_global_momentum_beats_dsgd_with_a_warm_up_in_each_cycle_of_an_own_loop() -> None:
    factors = WARM_UP * 4
    assert train_in_own_loops("qg-dsgdm", factors) < train_in_own_loops("dsgd", factors)


@pytest.mark.long
@pytest.mark.parametrize("name", SAFEGUARDS)
def test_the_recursion_of_the_paper_is_harmed(name: str, tmp_path: Path) -> None:
    """So the law can fail, and each safeguard is needed."""
    train, factors = partial(train_in_experiment, folder=tmp_path), [1] * 9 + [0] * 7 + [1] * 4
    section = build_settings(name)["algorithm"]
    section = ({"name": section} if isinstance(section, str) else section) | {SAFEGUARDS[name]: False}
    assert is_harmed(partial(train, name, algorithm=section), factors, train("dsgd", factors))
