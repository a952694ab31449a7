"""A session of one node, models that move, and one thread of torch, on whose number the last bits of a sum depend."""

from collections.abc import Iterator

import pytest
import torch

import decentral
from decentral.config import Transport
from decentral.integrations.loop.session import Session
from decentral.integrations.loop.state.checkpoint_planners import CHECKPOINTED
from decentral.integrations.loop.watch.step_guard import STEP_CHECKS
from decentral.runtime.coordination import barrier
from decentral.runtime.launch.world import World
from decentral.runtime.transport.messaging import processor_budget, small_vectors


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture(autouse=True)
def _moving_vectors(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the small models of these tests move in shared memory, as real ones do."""
    monkeypatch.setattr(small_vectors, "SMALL_BYTES", 0)


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let streams that have used up their processor's budget pause only briefly: the end of a loop waits for that."""
    monkeypatch.setattr(processor_budget, "LONGEST_PAUSE_S", 1.2 * processor_budget.LEAST_PAUSE_S)


@pytest.fixture(autouse=True)
def _untrimmed_heap(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep each `wrap` from searching the heap that thousands of tests have used for memory to return."""
    monkeypatch.setattr("decentral.integrations.loop.session.return_freed_memory", lambda: None)


@pytest.fixture(autouse=True)
def _no_earlier_checkpointed_model() -> None:
    """The planners of distributed checkpoints would take the world of a model that an earlier test has left open."""
    CHECKPOINTED.clear()


@pytest.fixture
def looks_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let ranks that wait for each other learn of the others' steps within milliseconds."""
    monkeypatch.setattr(barrier, "LOOK_S", 0.01)


@pytest.fixture
def no_other_model() -> None:
    """Remove the guards of the wrapped models that earlier tests of this process have left open."""
    for check in filter(None, [reference() for reference in STEP_CHECKS._checks]):
        STEP_CHECKS.discard(check)
    STEP_CHECKS.discard(STEP_CHECKS._run)  # no guard's; this drops those that are gone


@pytest.fixture
def session() -> Iterator[Session]:
    """Of the only node."""
    made = Session(World.single_rank(Transport()))
    yield made
    made.close()


@pytest.fixture
def without_launcher(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """For tests that call `decentral.init`, which is undone afterwards."""
    for name in ("RANK", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    yield
    decentral.shutdown()
