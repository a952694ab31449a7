"""A responder on real links, ranks as threads: it answers while its node does something else, and waits for nobody."""

from collections.abc import Callable
from math import inf
from pathlib import Path
from threading import Barrier, Event
from time import monotonic
from typing import Any

import networkx as nx
import pytest
import torch

from decentral.errors import ConfigError, LostNeighborError
from decentral.interface.effects import FRAME_ROOM, Poll, Respond, lend_frame
from decentral.runtime.launch.world import World
from decentral.runtime.transport.frames import (
    Header,
    claim_own_frame,
    payload_bytes,
    payload_views,
    write_frame_directly,
)
from tests.algorithms.contract.ranks import on_ranks
from tests.runtime.drivers.rank_drivers import PATIENCE_S, rank_driver, surviving
from tests.runtime.survival.protocol.deaths import die
from tests.runtime.transport.messaging.echoes import BYTES, CONTENT, Echoes, drain, run_two_segments, wait_until
from tests.support.mpirun import mpirun

pytestmark = pytest.mark.timeout(120)
on_wires = pytest.mark.parametrize("wire", ["gloo", "shared-memory"])


def play(wire: str, nodes: int, work: Callable[[int, Any], Any], survive: bool = False) -> list[Any]:
    """Return what `work(node, driver)` does on a path, within a segment."""

    def rank(world: World) -> Any:
        driver = rank_driver(surviving(world) if survive else world, nx.path_graph(nodes))
        try:
            driver.start_segment(1, 0.0, inf)
            return work(world.rank, driver)
        finally:
            driver.close()

    return on_ranks(nodes, rank, wire=wire)


@on_wires
@pytest.mark.parametrize("survive", [False, True])
@pytest.mark.long_except("False-gloo")
def test_messages_are_answered_in_order_in_steps_and_drains(wire: str, survive: bool) -> None:
    assert on_ranks(3, run_two_segments, wire=wire, survive=survive) == [BYTES] * 3


@pytest.mark.long
@pytest.mark.processes
def test_messages_are_answered_over_mpi() -> None:
    ended = mpirun(3, Path.cwd(), "-m", "tests.runtime.transport.messaging.echoes", timeout_s=100)
    assert ended.returncode == 0, ended.stderr


@on_wires
def test_a_whole_window_waits_for_a_neighbor_that_reads_nothing(wire: str) -> None:
    has_sent = Event()

    def work(node: int, driver: Any) -> int:
        echoes = Echoes([1 - node], 40, window=40)
        assert node == 0 or has_sent.wait(PATIENCE_S)
        driver.answer(Respond(echoes))
        has_sent.set()
        drain(driver, echoes)
        return echoes.confirmed.total()

    assert play(wire, 2, work) == [40, 40]


def test_a_drain_waits_for_the_responders_time() -> None:
    def work(node: int, driver: Any) -> tuple[int, int]:
        echoes = Echoes([1 - node], 0)
        echoes.wake_s = driver.now_s() + 0.1
        echoes.settle = lambda now_s: [] if not echoes.wakes else Echoes.settle(echoes, now_s)  # type: ignore[method-assign]
        echoes.total = 7
        drain(driver, echoes)
        return echoes.wakes, echoes.read.total()

    assert play("shared-memory", 2, work) == [(1, 7)] * 2


def test_an_error_of_the_responder_is_raised_in_the_nodes_thread_and_ends_the_neighbor() -> None:
    def work(node: int, driver: Any) -> None:
        echoes = Echoes([1 - node], 3)
        echoes.read[1] = 9  # so that node 0 finds a wrong number
        with pytest.raises(LostNeighborError if node else AssertionError) as raised:
            wait_until(lambda: driver.answer(Respond(echoes)))
        driver.note_error(raised.value)

    play("shared-memory", 2, work)


def test_a_responder_excludes_other_messages_and_too_deep_a_window_is_refused() -> None:
    def work(node: int, driver: Any) -> None:
        with pytest.raises(ConfigError, match="use a smaller window"):
            driver.answer(Respond(Echoes([1 - node], 0, window=10**6)))

    def mix(node: int, driver: Any) -> None:
        driver.answer(Respond(Echoes([1 - node], 0)))
        with pytest.raises(RuntimeError, match="combines a responder with pushes"):
            driver.answer(Poll((CONTENT,)))

    play("shared-memory", 2, work)
    play("shared-memory", 2, mix)


@on_wires
@pytest.mark.long_except("shared-memory")
def test_a_death_is_told_once_while_the_node_is_away_and_is_in_lost_when_it_settles(wire: str) -> None:
    ready, over = Barrier(3, timeout=PATIENCE_S), Barrier(3, timeout=PATIENCE_S)

    def work(node: int, driver: Any) -> Any:
        echoes = Echoes(driver.linked_nodes, 10)
        driver.answer(Respond(echoes))
        wait_until(lambda: echoes.confirmed.total() == 10 * len(echoes.neighbors))
        ready.wait()
        if node == 0:
            die(driver)
        if node == 1:
            wait_until(lambda: echoes.died)
            assert not driver.lost_neighbors[1]
            echoes.total = 30
            driver.answer(Respond(echoes))
            assert driver.lost_neighbors[1] == {0}
            wait_until(lambda: echoes.confirmed[2] == 30)
        over.wait()
        return [*echoes.died]

    assert play(wire, 3, work, survive=True)[1] == [0]


def test_links_are_polled_while_messages_wait_for_the_budget() -> None:
    """MPI moves no bytes between its calls, so a pause of the thread that polls it would leave the links idle."""

    def work(node: int, driver: Any) -> int:
        echoes, responses, polls = Echoes([1 - node], 3), driver._responses, Event()
        driver.answer(Respond(Echoes([1 - node], 0)))
        responses._budget.paused_until_s = monotonic() + PATIENCE_S
        are_paused.wait()
        driver.answer(Respond(echoes))
        wait_until(lambda: responses._arrived)
        driver._channel.poll = polls.set
        with responses.hold():
            responses._changed.notify()  # as a polled link's interval would
        assert polls.wait(PATIENCE_S / 2)
        assert not echoes.read.total()
        responses._budget.paused_until_s = 0.0
        responses._alarm_s = inf
        drain(driver, echoes)
        return echoes.confirmed.total()

    are_paused = Barrier(2, timeout=PATIENCE_S)
    assert play("gloo", 2, work) == [3, 3]


def test_a_payload_in_lent_memory_is_its_own_frame_once() -> None:
    numbers = lend_frame(torch.zeros(FRAME_ROOM + 13 + 7, dtype=torch.uint8), 13).fill_(7)
    payload = torch.full((54,), 3, dtype=torch.uint8), numbers
    header = Header(1, 2, 3, 4, 5, 6, payload_bytes(payload))
    frame = claim_own_frame(header, payload)
    assert frame is not None
    write_frame_directly(frame, header, payload)
    heads, sent = payload_views(frame, payload)
    assert (len(frame), sent.data_ptr()) == (header.frame_bytes, numbers.data_ptr())
    assert (heads.tolist(), sent.tolist()) == ([3] * 54, [7] * 13)
    assert claim_own_frame(header, payload) is None
