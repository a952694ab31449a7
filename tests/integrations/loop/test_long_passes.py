"""A warning says so if the processor, and not a link, lets streams average the model only seldom."""

import warnings
from time import sleep

import pytest
import torch

from decentral.algorithms.streaming.pass_watch import MEMORY_STEPS, PassWatch
from decentral.integrations.loop.session import Session
from decentral.runtime.transport.messaging import processor_budget
from tests.integrations.loop.every_method import in_sessions

MODEL_FRAGMENTS = 100


def list_warnings(fragments_in_a_step: int, *, is_held_back: bool) -> list[str]:
    """Return the warnings of three periods with equal steps."""
    watch = PassWatch()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(3 * MEMORY_STEPS):
            watch.count_step(fragments_in_a_step / MODEL_FRAGMENTS, is_held_back=is_held_back)
            watch.warn_of_long_pass(3, budget=0.1)
    return [str(warning.message) for warning in caught]


def test_long_passes_get_one_warning_unless_a_link_is_the_limit() -> None:
    (line,) = list_warnings(4, is_held_back=True)
    assert "node 3 averages its model only once in 25 steps" in line
    assert "raise `budget`" in line
    assert not list_warnings(6, is_held_back=True)
    assert not list_warnings(1, is_held_back=False)


def test_streams_warn_when_their_budget_is_used_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processor_budget, "LONGEST_PAUSE_S", 0.25)  # many steps
    monkeypatch.setattr(processor_budget, "START_S", 0.0)

    def work(session: Session) -> None:
        model = torch.nn.Linear(40, 40)
        algorithm = {"name": "streaming", "budget": 1e-4, "fragment": 16}
        _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.1), algorithm=algorithm)
        for _ in range(2 * MEMORY_STEPS):
            model(torch.randn(40)).sum().backward()
            optimizer.step()
            sleep(0.001)

    with pytest.warns(UserWarning, match="the bottleneck is the CPU, not the network"):
        in_sessions(work, 2, wire="shared-memory")
