"""`tree-allreduce` with `survive`: a step has one outcome, and a node that comes back has the bits of the others."""

import logging
from contextlib import closing
from itertools import chain
from time import sleep
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn

from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from decentral.runtime.events import LOGGER
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.integrations.loop.ddp.cut_jobs import (
    MICROBATCHES,
    CutJob,
    build_model,
    build_optimizer,
    take_step,
    train_alone,
)
from tests.support.event_log import EventLog


def list_paused_bytes(events: list[logging.LogRecord]) -> list[int]:
    return [vars(event)["paused_bytes"] for event in events if vars(event).get("event") == "node_back"]


@pytest.mark.long_except("4", "0.5")
@pytest.mark.parametrize("bits", [32, 16, 8, 4, 2, 1, 0.5, "auto"])
def test_a_step_has_one_outcome(bits: Any, event_log: EventLog) -> None:
    LOGGER.setLevel(logging.INFO)
    job = CutJob([1, 7], bits)
    records = job.run()
    job.check_one_history(records)
    assert list_paused_bytes(event_log.records) == [0, 0]  # the replay has given the bits of the others


def test_the_batch_is_that_of_a_job_without_failures() -> None:
    # The lanes race, so the last message may be one that all nodes need. Then none finishes, and the cut is repeated.
    job = CutJob([], 32)
    job.cuts = chain((1 for _ in range(20) if not job.finished_late), [2, 100])
    records = job.run()
    job.check_one_history(records)
    assert job.finished_late
    torch.testing.assert_close(records[1].weights, train_alone(job.last_step + 1), atol=1e-6, rtol=0)
    assert {len(numbers) for numbers in records[1].numbers.values()} >= {MICROBATCHES // 3 + 1, MICROBATCHES // 2 + 1}


def wrap(world: World, algorithm: Any = "tree-allreduce") -> tuple[Session, nn.Module, Any]:
    session = Session(world)
    model = build_model()
    return session, *session.wrap(model, build_optimizer(model)[0], algorithm=algorithm, topology="complete")


def test_a_slow_node_gets_fewer_microbatches() -> None:
    def train(world: World) -> int:
        session, model, optimizer = wrap(world)
        for step in optimizer.steps(4):
            numbers = (sleep(0.1 * world.rank) or number for number in optimizer.microbatches(MICROBATCHES))
            computed = take_step(model, optimizer, step, numbers)
        session.close()
        return len(computed)

    fast, slow = on_ranks(2, train, wire="shared-memory", survive=True)
    assert fast + slow == MICROBATCHES
    assert slow < MICROBATCHES // 2


def test_a_node_without_a_batch_clips_and_schedules_as_the_others() -> None:
    def train(world: World) -> Tensor:
        session, model, optimizer = wrap(world)
        for step in optimizer.epoch(range(2 + 2 * world.rank), 0):
            optimizer.param_groups[0]["lr"] = 0.01 / (1 + step)
            take_step(model, optimizer, step, [world.rank])
        session.close()
        return nn.utils.parameters_to_vector(model.parameters()).detach()

    first, *others = on_ranks(3, train, wire="shared-memory", survive=True)
    assert all(torch.equal(first, other) for other in others)


def test_a_confirmed_model_stays_the_jobs_when_the_others_have_ended(event_log: EventLog) -> None:

    def train(world: World) -> None:
        session, model, optimizer = wrap(world)
        for step in optimizer.steps(2):
            take_step(model, optimizer, step, [world.rank])
        if session.should_save():
            node: Any = session.find_wrapped(model).replica.node
            with patch.object(node.readmission.keeper.views, "has_quorum", new=False):
                node.driver.health._tell_coverage((0, 1))
        session.close()

    on_ranks(3, train, wire="shared-memory", survive=True)
    assert "the average covers 2 of 3 nodes, without node 2" in [event.getMessage() for event in event_log.records]


@pytest.mark.parametrize(
    ("algorithm", "count", "passes", "message"),
    [
        ("tree-allreduce", 0, 1, "their number in a step"),
        ("tree-allreduce", 1, 2, "a second backward pass"),
        ({"name": "tree-allreduce", "every": 2}, 2, 1, "omit `every`"),
        ("dsgd", 2, 1, "do not add up their gradients"),
    ],
)
def test_a_wrong_use_of_microbatches_is_refused(algorithm: Any, count: int, passes: int, message: str) -> None:
    def train(world: World) -> None:
        session, model, optimizer = wrap(world, algorithm)
        with closing(session), pytest.raises(ConfigError, match=message):
            [model(torch.ones(64)).backward() for _ in optimizer.microbatches(count) for _ in range(passes)]

    on_ranks(1, train, wire="shared-memory", survive=True)


@pytest.mark.long
@pytest.mark.parametrize(("topology", "nodes", "wire"), [("complete", 4, "tcp"), ("ring", 5, "shared-memory")])
@pytest.mark.parametrize(("bits", "divides"), [(32, True), (2, False), (0.5, True)])
def test_a_node_may_fail_at_any_message(topology: str, nodes: int, wire: str, bits: float, divides: bool) -> None:
    job = CutJob([*range(1, 12), *range(12, 60, 4)], bits, topology, nodes, wire, divides=divides)
    records = job.run()
    job.check_one_history(records)
    if bits == 32:
        torch.testing.assert_close(records[1].weights, train_alone(job.last_step + 1), atol=1e-5, rtol=0)
