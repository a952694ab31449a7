"""`tree-allreduce` with `survive`: a step has one outcome, and a node that comes back has the bits of the others."""

import logging
from typing import Any

import pytest
import torch

from decentral.runtime.events import LOGGER
from tests.integrations.loop.ddp.cut_jobs import MICROBATCHES, CutJob, Record, train_alone
from tests.support.event_log import EventLog


def check_one_history(records: list[Record], job: CutJob) -> None:
    cut, *others = records
    assert all(record.states == others[0].states for record in others)
    assert [*others[0].states] == [*range(job.last_step + 1)]
    # The step in which it was cut off may have ended for it alone. Before and after, it has the others' bits.
    assert all(step + 1 not in cut.states for step, state in cut.states.items() if state != others[0].states[step])
    assert cut.states[job.last_step] == others[0].states[job.last_step]


def list_paused_bytes(events: list[logging.LogRecord]) -> list[int]:
    return [vars(event)["paused_bytes"] for event in events if vars(event).get("event") == "node_back"]


@pytest.mark.long_except("4", "0.5")
@pytest.mark.parametrize("bits", [32, 16, 8, 4, 2, 1, 0.5, "auto"])
def test_a_step_has_one_outcome(bits: Any, event_log: EventLog) -> None:
    LOGGER.setLevel(logging.INFO)
    job = CutJob([1, 7], bits)
    records = job.run()
    check_one_history(records, job)
    assert list_paused_bytes(event_log.records) == [0, 0]  # the replay has given the bits of the others


def test_the_batch_is_that_of_a_job_without_failures() -> None:
    job = CutJob([1, 2, 100], 32)
    records = job.run()
    check_one_history(records, job)
    assert sum(record.finished_late for record in records)
    torch.testing.assert_close(records[1].weights, train_alone(job.last_step + 1), atol=1e-6, rtol=0)
    assert {len(numbers) for numbers in records[1].numbers.values()} >= {MICROBATCHES // 3 + 1, MICROBATCHES // 2 + 1}


@pytest.mark.long
@pytest.mark.parametrize(("topology", "nodes", "wire"), [("complete", 4, "tcp"), ("ring", 5, "shared-memory")])
@pytest.mark.parametrize(("bits", "divides"), [(32, True), (2, False), (0.5, True)])
def test_a_node_may_fail_at_any_message(topology: str, nodes: int, wire: str, bits: float, divides: bool) -> None:
    job = CutJob([*range(1, 12), *range(12, 60, 4)], bits, topology, nodes, wire, divides=divides)
    records = job.run()
    check_one_history(records, job)
    if bits == 32:
        torch.testing.assert_close(records[1].weights, train_alone(job.last_step + 1), atol=1e-5, rtol=0)
