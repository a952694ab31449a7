"""A job that waits for its links says so once. Clocks are imitated, so that a busy machine changes nothing."""

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.distributed import HashStore  # type: ignore[attr-defined]

from decentral.config.registry import class_of
from decentral.integrations.loop.session import Session
from decentral.runtime.coordination.reporter import Reporter
from decentral.runtime.coordination.reports import Reports
from decentral.runtime.health import waiting
from decentral.runtime.launch.world import World
from tests.algorithms.contract.runs import sgd
from tests.integrations.loop.every_method import Loop, in_sessions
from tests.support.event_log import EventLog

STREAMS = "`algorithm: {name: streaming, schedule: auto}`"


@pytest.mark.parametrize(
    ("name", "options", "waited_steps", "survives", "setting"),
    [
        ("dsgd", {}, 0.9, False, "`order: adapt-while-communicate`"),
        ("dsgd", {}, 1.8, False, STREAMS),
        ("dsgd", {"order": "adapt-while-communicate"}, 0.6, False, STREAMS),
        ("qg-dsgdm", {"every": 4}, 2.2, False, "`overlap: 3`"),
        ("choco", {"every": 4, "overlap": 1, "compression": "sign"}, 2.2, False, "`overlap: 4`"),
        ("dsgd", {"every": 4, "overlap": 4}, 2.2, False, STREAMS),
        ("dsgd", {"every": 4}, 2.2, True, "`algorithm: streaming`"),
        ("decentlam", {}, 0.9, False, STREAMS),
    ],
)
def test_the_advice_fits_the_wait(name: str, options: Any, waited_steps: float, survives: bool, setting: str) -> None:
    assert setting in class_of(name)(local=sgd(0.1), **options).gossip_timing.advise(waited_steps, survives)


def test_streams_and_asynchronous_methods_get_no_advice() -> None:
    methods: list[Any] = [("streaming", {"schedule": "auto"}), ("streaming", {}), ("ad-psgd", {}), ("allreduce", {})]
    assert not any(class_of(name)(local=sgd(0.1), **options).gossip_timing for name, options in methods)


@pytest.mark.parametrize(
    ("shares", "steps", "lines"),
    [((0.9, 0.5, 0.7), 100, 1), ((0.9, 0.1, 0.9), 100, 0), ((0.3, 0.3), 100, 0), ((0.9, 0.9), 25, 0)],
    ids=["slow links", "slow node", "short waits", "short job"],
)
def test_the_least_share_decides(
    shares: tuple[float, ...], steps: int, lines: int, event_log: EventLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports = Reports(HashStore(), 0, len(shares))
    for node, share in reversed([*enumerate(shares)]):
        reporter, clock = Reporter(reports, node), waiting.WaitClock()
        others = [other for other in range(len(shares)) if other != node]
        watch = waiting.WaitWatch(reporter, others.copy, clock, 4, "{:.1f} steps".format)
        for step in range(1, steps):
            monkeypatch.setattr(waiting, "monotonic", step.__float__)
            clock.total_s += 4 * share * (step % 4 == 0)
            watch.count_step(step)
            watch.tell()
        reporter.send()
    assert event_log.messages == lines * ["every node waits for messages for at least 50 % of its time; 4.0 steps"]


def test_waits_of_a_gpu_are_read_once_they_are_over(monkeypatch: pytest.MonkeyPatch) -> None:
    event = SimpleNamespace(record=lambda _: None, query=lambda: False)
    monkeypatch.setattr(torch.cuda, "Event", lambda enable_timing: enable_timing and event)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda _: None)
    clock = waiting.GPUWaitClock(torch.device("cuda"))
    assert (clock.answer(str, 1), clock.total_s) == ("1", 0)
    event.query, event.elapsed_time = lambda: True, lambda _: 250.0
    assert (clock.answer(str, 2), clock.total_s) == ("2", 0.5)


@pytest.mark.parametrize("has_lines", [True, False])
def test_a_job_speaks_once_unless_its_processors_move_the_messages(
    has_lines: bool, event_log: EventLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting, "WINDOW_S", 0.0)
    monkeypatch.setattr(waiting, "MOST_SHARE", 0.0)
    monkeypatch.setattr(World, "has_lines", has_lines)

    def work(session: Session) -> None:
        for _ in range(2):
            loop = Loop.start(session, {})
            loop.train(range(6))
            driver: Any = loop.wrapped.replica.node.driver
            driver.health.reporter.send()
            session.unwrap(loop.model)

    in_sessions(work, 2)
    assert event_log.text.count("every node waits") == has_lines
