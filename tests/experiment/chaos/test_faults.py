"""Faults that are drawn and injected, and what is read from the nodes' logs."""

import signal
from pathlib import Path
from struct import pack

import pytest

from decentral.experiment.chaos import faults
from decentral.experiment.chaos.faults import Fault, FaultPlan, ProcessFaults
from decentral.experiment.chaos.outcome import measure_outcome

PIDS = {node: 100 + node for node in range(4)}


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[tuple[float, int, int]]:
    """Signals with their times, which nobody receives; each look at the clock is half a second later."""
    found: list[tuple[float, int, int]] = []
    clock = [0.0]

    def tick() -> float:
        clock[0] += 0.5
        return clock[0]

    monkeypatch.setattr(faults, "time", tick)
    monkeypatch.setattr(faults.os, "kill", lambda pid, number: found.append((clock[0], pid, number)))
    return found


def test_the_plan_is_kept_and_depends_on_its_seed_alone(sent: list[tuple[float, int, int]]) -> None:
    kinds = []
    for seed in (0, 0, 1):
        injector = ProcessFaults(FaultPlan(6, 5.0, seed, freezes=0.5, frozen_s=3.0), 4)
        for _ in range(200):
            injector.disturb(PIDS)
        kinds.append([(fault.kind, fault.node) for fault in injector.faults])
    assert kinds[0] == kinds[1] != kinds[2]
    assert len(kinds[0]) == 6
    assert {kind for kind, _ in kinds[0]} == {"kill", "freeze"}
    stopped = [pid for _, pid, number in sent if number == signal.SIGSTOP]
    assert stopped == [pid for _, pid, number in sent if number == signal.SIGCONT]


def test_more_than_half_of_the_nodes_are_left_alone(sent: list[tuple[float, int, int]]) -> None:
    injector = ProcessFaults(FaultPlan(9, 1.0), 4)
    injector.disturb(PIDS)
    for _ in range(100):
        injector.disturb({node: PIDS[node] for node in (0, 1)})
    assert not sent


def test_pauses_returns_and_goodput_are_those_of_the_logs(tmp_path: Path) -> None:
    """Three nodes of a step a second; one is away from 5 to 9, and the others wait a second longer once."""
    begun = {0: [*range(6), *range(7, 21)], 1: [*range(5), *range(9, 21)], 2: [*range(6), *range(7, 21)]}
    for node, times in begun.items():
        entries = b"".join(pack("<qd", round, 1000.0 + at) for round, at in enumerate(times))
        (tmp_path / f"node-{node}").write_bytes(entries + b"torn")
    outcome = measure_outcome(tmp_path, 3, [Fault(kind="kill", node=1, at_s=1004.5)], 0)
    (fault,) = outcome.faults
    assert (fault.at_s, fault.pause_s, fault.back_s) == (4.5, 2.0, 4.5)
    assert (outcome.seconds, outcome.step_s) == (20.0, 1.0)
    assert outcome.goodput == pytest.approx((20 + 17 + 20) / (3 * 21))
