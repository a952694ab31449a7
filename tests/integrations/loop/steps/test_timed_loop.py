"""`optimizer.steps(seconds=...)` in rounds. The clock is the test's, and moves with the steps of rank 0."""

from contextlib import suppress
from dataclasses import dataclass, replace
from threading import Event
from time import sleep
from typing import Any

import pytest

from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from decentral.runtime.survival.protocol.liveness import Liveness
from tests.algorithms.contract.ranks import on_ranks
from tests.integrations.loop.every_method import NODES, WIRE, Loop, in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.surviving_loops import KilledError

pytestmark = IGNORE_NOTICES_OF_METHODS

SECONDS = 20
ABSENT = 1


@dataclass
class Clock:
    now_s: float = 0.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    for package in ("steps", "survival"):
        monkeypatch.setattr(f"decentral.integrations.loop.{package}.step_loop.monotonic", lambda: clock.now_s)
    return clock


def test_ranks_that_never_wait_for_each_other_end_when_the_slowest_has_spent_the_time(clock: Clock) -> None:
    """If the first rank whose time is over requested a stop, rank 0 would have to catch up with the others' steps."""

    def work(session: Session) -> int:
        loop = Loop.start(session, {"algorithm": "none"})
        optimizer: Any = loop.optimizer
        for step in optimizer.steps(seconds=SECONDS):
            loop.train([step])
            if session.world.rank == 0:
                sleep(0.005)
                clock.now_s += 1
        return int(optimizer.loop.job_step)

    assert in_sessions(work) == [SECONDS] * NODES


@dataclass
class Job:
    """Two timed loops and a counted one. The clock hardly moves until the `ABSENT` rank has been away and is back."""

    clock: Clock
    event: str

    def __post_init__(self) -> None:
        self._step = 0  # of rank 0
        self._is_away = False
        self._is_back = Event()

    def run(self, world: World) -> list[int]:
        if self.event == "lags":
            world = replace(world, transport=world.transport.model_copy(update={"patience_s": 1.0}))
        try:
            return self._run_script(world)
        except KilledError:
            self._wait_for_step(10)
        return self._run_script(replace(world, returns=True))

    def _run_script(self, world: World) -> list[int]:
        """Return the job's step after each loop."""
        session = Session(world)
        loop = Loop.start(session, {"algorithm": "dsgd"})
        optimizer: Any = loop.optimizer
        ends = []
        try:
            for budget in ({"seconds": SECONDS}, {"seconds": SECONDS}, {"steps": 3}):
                for step in optimizer.steps(**budget):
                    self._disturb(loop, step)
                    loop.train([step])
                ends.append(optimizer.loop.job_step)
            with loop.wrapped.use_average(20.0):
                return ends
        finally:
            session.close()

    def _disturb(self, loop: Loop, step: int) -> None:
        world = loop.wrapped.world
        if world.rank == 0:
            self._step = step
            self.clock.now_s += 1 if self._is_back.is_set() else 1e-3
            sleep(0 if self._is_back.is_set() else 0.02)
        elif world.rank == ABSENT and self._is_away and step >= 10:
            self._is_back.set()
        elif world.rank == ABSENT and step == 5:
            self._is_away = True
            if self.event == "is killed":
                kill(loop)
            self._wait_for_step(10)

    def _wait_for_step(self, step: int) -> None:
        while self._step < step:
            sleep(0.01)


def kill(loop: Loop) -> None:
    wrapped: Any = loop.wrapped
    wrapped.driver.leave("it was killed")
    wrapped.driver.close(graceful=False)
    wrapped.replica.end("it was killed")
    Liveness(wrapped.world.store).declare_dead(wrapped.world.rank)
    raise KilledError


@pytest.mark.parametrize("event", ["is killed", "lags"])
def test_a_node_that_comes_back_ends_each_loop_with_the_others(event: str, clock: Clock) -> None:
    """The others compare their clocks before step 8, which the node misses."""
    first, *others = on_ranks(NODES, Job(clock, event).run, wire=WIRE, survive=True)
    assert others == [first] * (NODES - 1)
    assert 10 < first[0] < first[1] == first[2] - 3


def test_the_parts_of_a_divided_job_end_by_their_own_pace(clock: Clock) -> None:
    """Without the middle of a path, rank 2 is much faster than rank 0, which must not take as many steps."""

    def work(session: Session) -> int:
        loop = Loop.start(session, {"algorithm": "dsgd", "topology": "path"})
        optimizer: Any = loop.optimizer
        with suppress(KilledError):
            for step in optimizer.steps(seconds=SECONDS):
                if (session.world.rank, step) == (ABSENT, 2):
                    kill(loop)
                loop.train([step])
                if session.world.rank == 0:
                    sleep(0.02)
                    clock.now_s += 1
        return int(optimizer.loop.job_step)

    assert in_sessions(work, survive=True)[0] == SECONDS
