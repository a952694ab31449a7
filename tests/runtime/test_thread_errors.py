"""An error in a background thread must not end only that thread, or the job would wait for it."""

import errno
import subprocess
import sys
import threading
from contextlib import nullcontext
from math import inf
from pathlib import Path
from queue import SimpleQueue
from typing import Any
from unittest.mock import Mock, patch

import pytest
import torch

from decentral.errors import LostNeighborError
from decentral.interface.effects import Poll, Push, Receive, Respond
from decentral.runtime.drivers.asynchronous import TerminationDetector
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.transport.control_links import ControlLink
from decentral.runtime.transport.links import CLOSED, BrokenLinkError
from decentral.runtime.transport.media.mpi import MPILink
from decentral.runtime.transport.media.mpi_context import MPIContext
from tests.runtime.drivers.rank_drivers import PATIENCE_S
from tests.runtime.transport.messaging.echoes import Echoes, wait_until
from tests.runtime.transport.messaging.push_drivers import on_drivers

pytestmark = pytest.mark.timeout(120)
NO_FILES = OSError(errno.EMFILE, "Too many open files")
LIKE = (torch.zeros(3),)


def respond(driver: RankDriver) -> None:
    echoes = Echoes([1], 0)
    wait_until(lambda: driver.answer(Respond(echoes)))


def receive(driver: RankDriver) -> None:
    driver.answer(Receive((LIKE,)))


def push(driver: RankDriver) -> None:
    driver.answer(Push({1: LIKE}, LIKE, 0))
    driver.answer(Poll(LIKE, wait=True))


@pytest.mark.parametrize(
    ("use", "failing_call"), [(respond, "receive"), (receive, "receive"), (push, "receive"), (push, "send")]
)
def test_any_error_of_a_thread_fails_its_link(use: Any, failing_call: str) -> None:
    has_failed = threading.Event()

    def work(driver: RankDriver, rank: int) -> None:
        if rank == 1:
            assert has_failed.wait(2 * PATIENCE_S)
            return
        driver.start_segment(1, 0.0, inf)
        try:
            with patch.object(driver.neighbors.links[1], failing_call, side_effect=NO_FILES):
                use(driver)
        finally:
            has_failed.set()

    with pytest.raises(LostNeighborError, match=r"node 0 lost node 1 .* OSError: .* Too many open files"):
        on_drivers(2, work, "shared-memory")


def test_an_error_of_the_timer_thread_fails_all_links() -> None:
    has_failed = threading.Event()

    def work(driver: RankDriver, rank: int) -> None:
        if rank == 1:
            assert has_failed.wait(2 * PATIENCE_S)
            return
        try:
            with patch.object(driver._channel, "poll", side_effect=NO_FILES):
                respond(driver)
        finally:
            has_failed.set()

    with pytest.raises(LostNeighborError, match="Too many open files"):
        on_drivers(2, work, "shared-memory")


def test_an_error_in_the_count_of_messages_is_not_taken_for_the_end_of_the_run() -> None:
    detector = TerminationDetector(0, Mock(), Mock(side_effect=NO_FILES), 1.0, 1.0, wake=lambda: None)
    assert detector.over.wait(PATIENCE_S)
    with pytest.raises(OSError, match="Too many open files"):
        detector.check(0.0)


def test_an_error_of_the_writer_ends_a_control_link(monkeypatch: pytest.MonkeyPatch) -> None:
    errors: SimpleQueue[BaseException | None] = SimpleQueue()
    monkeypatch.setattr(threading, "excepthook", lambda uncaught: errors.put(uncaught.exc_value))
    is_closed = threading.Event()

    def sleep_until_closed(*_: object) -> None:
        is_closed.wait()
        raise BrokenLinkError(CLOSED)

    link = Mock(receive_and_parse=sleep_until_closed, close=is_closed.set, send_and_wait=Mock(side_effect=MemoryError))
    control = ControlLink(1, link)
    control.start(lambda *_: None)
    control.send(["hello"])
    assert control.has_ended.wait(PATIENCE_S)
    assert isinstance(errors.get(timeout=PATIENCE_S), MemoryError)


VITAL = """
import threading
from torch.distributed import HashStore
from decentral.runtime.coordination.reporter import Reporter
from decentral.runtime.coordination.reports import Reports

def fail():
    raise MemoryError

reporter = Reporter(Reports(HashStore(), run=0, nodes=2), node=1)
reporter.follow("a task", fail)
reporter.start()
threading.Event().wait(60)
"""


@pytest.mark.processes
def test_a_rank_ends_with_a_thread_that_the_others_wait_for(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(VITAL)
    ended = subprocess.run([sys.executable, script], capture_output=True, text=True, check=False)
    assert ended.returncode == 3
    assert ended.stderr.startswith("decentral: this process ends, since its thread 'decentral reporter' failed: out of")
    assert ended.stderr.count("\n") == 1


def test_a_lane_stops_before_another_closes_its_mpi_link(monkeypatch: pytest.MonkeyPatch) -> None:
    """MPI forbids one lane to test and free requests that another still polls."""
    is_polling = threading.Event()
    lane_stops = threading.Event()
    calls_beside_lane = []
    request = Mock(Test=lambda: calls_beside_lane.append(not lane_stops.is_set()))

    def poll(*_: object) -> bool:
        is_polling.set()
        return False

    def wait(*arguments: Any) -> None:
        try:
            MPIContext.wait(context, *arguments)
        finally:
            lane_stops.set()

    context = Mock(largest_tag=1 << 20, translate_errors=nullcontext, wait=wait)
    context._mpi.Request.Testall = poll
    context.comm.Irecv.return_value = request
    context.close_comm.Irecv.return_value.Test.return_value = False
    monkeypatch.setattr("decentral.runtime.transport.media.mpi.load_mpi", lambda: Mock(Alloc_mem=bytearray))
    link = MPILink(context, neighbor=1, tag=0)
    wait_for_message = link.receive_aside(torch.zeros(4, dtype=torch.uint8))
    closing = threading.Thread(target=lambda: is_polling.wait() and link.close())
    closing.start()
    with pytest.raises(BrokenLinkError, match=CLOSED):
        wait_for_message(PATIENCE_S)
    closing.join()
    assert calls_beside_lane == [False]
    with pytest.raises(BrokenLinkError, match=CLOSED):
        link.send_aside(torch.zeros(4, dtype=torch.uint8))
