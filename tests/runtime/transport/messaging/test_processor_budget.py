"""The budget counts what messages take from the training, by clocks that the tests set."""

import os
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from decentral.interface.processor import Processor
from decentral.runtime.launch.process_settings import use_environment
from decentral.runtime.transport.messaging import processor_budget, thread_times
from decentral.runtime.transport.messaging.processor_budget import BURST_S, LONGEST_PAUSE_S, START_S, ProcessorBudget
from decentral.runtime.transport.messaging.thread_times import TrainingTimes, read_training_times
from tests.runtime.launch.launchers.environments import TORCHRUN

SHARE = 0.1


@dataclass
class Machine:
    wall_s: float = 100.0
    responder_s: float = 0.0
    link_s: float = 0.0
    training_s: float = 0.0
    waiting_s: float = 0.0

    def run(self, budget: ProcessorBudget, message_s: float, messages: int, waiting: float, training: float) -> bool:
        """Take steps of a second with so many messages; return whether the last step's had to pause.

        Args:
            waiting: share of their time for which the training waits for a core.
            training: share of the time in which its thread runs.
        """
        for _ in range(12):
            has_paused = False
            for _ in range(messages):
                self.wall_s += 1 / messages
                self.responder_s += message_s
                budget.charge_work(message_s, SHARE)
                has_paused |= budget.paused_until_s > self.wall_s
            self.waiting_s += waiting * messages * message_s
            self.training_s += training
            budget.charge_step(0.0, SHARE)
        return has_paused


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    own = Machine()
    time = SimpleNamespace(monotonic=lambda: own.wall_s, thread_time=lambda: own.responder_s)
    monkeypatch.setattr(processor_budget, "time", time)
    monkeypatch.setattr(
        processor_budget, "read_training_times", lambda: TrainingTimes(own.training_s, {1: own.waiting_s}, 0.0)
    )
    return own


def test_messages_pause_until_the_share_has_paid(machine: Machine) -> None:
    budget = ProcessorBudget(Processor(), lambda: machine.link_s)
    machine.responder_s, machine.link_s = START_S + 0.04, 0.01
    budget.charge_work(0.04, SHARE)
    assert budget.paused_until_s == pytest.approx(machine.wall_s + 0.5 - BURST_S)
    machine.responder_s = 60.0
    budget.charge_work(60.0, SHARE)
    assert budget.paused_until_s == pytest.approx(machine.wall_s + LONGEST_PAUSE_S)


@pytest.mark.parametrize(
    ("message_s", "messages", "waiting", "training", "pauses"),
    [
        pytest.param(0.01, 40, 0.0, 1.0, False, id="arithmetic on an idle core is free"),
        pytest.param(0.01, 40, 0.5, 1.0, True, id="but not if the training waits for cores"),
        pytest.param(0.0004, 1000, 0.0, 1.0, True, id="Python's lock is taken from a thread that runs"),
        pytest.param(0.0004, 1000, 0.0, 0.1, False, id="but not from one that sleeps"),
    ],
)
def test_only_what_the_training_loses_counts(
    machine: Machine, message_s: float, messages: int, waiting: float, training: float, pauses: bool
) -> None:
    budget = ProcessorBudget(Processor())
    assert machine.run(budget, message_s, messages, waiting, training) == pauses
    assert budget.is_limit == pauses


def test_a_responder_that_is_always_at_work_is_the_limit_and_gets_idle_cores(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processor_budget, "count_cores", lambda: 12)
    budget = ProcessorBudget(processor := Processor())
    assert not machine.run(budget, 0.02, 48, 0.0, 1.0)
    assert (budget.is_limit, processor.threads) == (True, 6)
    machine.run(budget, 0.02, 48, 0.5, 1.0)
    assert processor.threads == 1


@pytest.mark.parametrize(
    ("cores", "training", "pauses"), [(4, 1.0, False), (2, 0.3, True), (8, 4.0, True), (16, 4.0, False)]
)
def test_a_free_core_helps_where_the_system_tells_no_waits(
    machine: Machine, cores: int, training: float, pauses: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """gVisor has no `schedstat`. The host has two ranks."""
    clocks = SimpleNamespace(
        thread_time=lambda: machine.training_s, process_time=lambda: machine.training_s + machine.responder_s
    )
    monkeypatch.setattr(thread_times, "time", clocks)
    monkeypatch.setattr(thread_times, "_list_threads", lambda: [-1])  # which has no files
    monkeypatch.setattr(processor_budget, "read_training_times", read_training_times)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(cores), raising=False)
    with use_environment(TORCHRUN):
        assert machine.run(ProcessorBudget(Processor()), 0.01, 40, 0.0, training) == pauses


def test_linux_tells_how_long_the_training_has_waited() -> None:
    before = read_training_times()
    if not before.waiting_s:
        pytest.skip("this system has no statistics of its scheduler")
    after = read_training_times()
    assert after.waiting_s
    assert all(after.waiting_s.get(thread, total_s) >= total_s for thread, total_s in before.waiting_s.items())
    assert after.running_s > before.running_s
