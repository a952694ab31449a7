"""Asynchronous streams under the user's loop, with ranks as threads; `test_streaming_processes` has real ones."""

from threading import Barrier
from time import sleep
from typing import Any

import pytest
import torch
from torch import nn

from decentral.algorithms import STREAMING_METHODS
from decentral.integrations.loop.session import Session
from tests.integrations.loop.every_method import NODES, in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = [
    pytest.mark.long,
    IGNORE_NOTICES_OF_METHODS,
    pytest.mark.filterwarnings("ignore:.* the same first gradient"),
]


def wrap_still_model(session: Session, name: str) -> tuple[nn.Module, Any]:
    """Return a model of 128 zeros, whose steps change nothing, and its optimizer."""
    model = nn.Linear(128, 1, bias=False)
    nn.init.zeros_(model.weight)
    algorithm = {"name": name, "fragment": 16, "budget": 1, "outer_momentum": 0.9}
    return session.wrap(model, torch.optim.SGD(model.parameters(), lr=0.0), algorithm=algorithm, topology="complete")


def train(model: nn.Module, optimizer: Any, steps: int) -> None:
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.ones(128)).sum().backward()
        optimizer.step()
        sleep(0.01)


@pytest.mark.parametrize("name", STREAMING_METHODS)
def test_loaded_weights_are_no_progress_for_the_outer_momentum(name: str) -> None:
    """If it took the jump for a step, it would carry the model several times as far."""
    together = Barrier(NODES, timeout=60)

    def work(session: Session) -> float:
        model, optimizer = wrap_still_model(session, name)
        train(model, optimizer, 5)
        together.wait()
        model.load_state_dict({"weight": torch.ones(1, 128)})
        together.wait()
        train(model, optimizer, 40)
        with session.find_wrapped(model).use_average(20.0):
            return float(model.weight.detach().mean())

    assert in_sessions(work) == pytest.approx([1.0] * NODES, abs=0.5)  # fragments in flight were offered before


def test_the_statistics_count_the_merge() -> None:
    def work(session: Session) -> int:
        model, optimizer = wrap_still_model(session, "streaming")
        train(model, optimizer, 3)
        wrapped = session.find_wrapped(model)
        wrapped.watcher.drain()
        before = wrapped.read_statistics()["bytes_sent"]
        with wrapped.use_average(20.0):
            return wrapped.read_statistics()["bytes_sent"] - before

    # Equal models send only the weight and the summary of their one block, and the distances of nodes and block.
    assert in_sessions(work) == [round(2 * (NODES - 1) / NODES * 4 * (12 + NODES + 1))] * NODES
