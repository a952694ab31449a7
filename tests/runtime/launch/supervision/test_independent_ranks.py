"""Ranks that live and die one by one under one launcher: small shell commands stand for them."""

import os
import re
import shlex
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from threading import Barrier, Lock, Thread
from threading import enumerate as list_threads
from time import sleep

import pytest
from torch.distributed.elastic.multiprocessing import SignalException

from decentral.config import Transport
from decentral.errors import LostNeighborError
from decentral.runtime.launch.launchers.torchrun import JobOutcome
from decentral.runtime.launch.supervision import independent_ranks
from decentral.runtime.launch.supervision.independent_ranks import Supervisor
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.world import World
from decentral.runtime.survival.protocol.liveness import Liveness, announce_linked

pytestmark = pytest.mark.timeout(60)

CAUGHT = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT
Launch = Callable[..., tuple[JobOutcome, list[str]]]
OUTLIVE = """
echo $$ > pid$RANK
outlive() { until [ -s pid$1 ] && ! kill -0 $(cat pid$1) 2> /dev/null; do sleep 0.01; done; }
"""


@pytest.fixture(autouse=True)
def quick_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(independent_ranks, "LOOK_EVERY_S", 0.005)
    monkeypatch.setattr(independent_ranks, "FOLLOW_EVERY_S", 0.025)


def build_command(script: str, folder: Path) -> list[str]:
    """Return the command of a rank; `outlive RANK` in its script waits until a supervisor has seen that rank end."""
    return ["sh", "-c", f"cd {shlex.quote(str(folder))}{OUTLIVE}{script}"]


@pytest.fixture
def store() -> Iterator[JobStore]:
    """And the signals as they were: a launching context catches some."""
    before = {number: signal.getsignal(number) for number in CAUGHT}
    with closing(JobStore.keep("", 30)) as job:
        yield job
    for number, handler in before.items():
        signal.signal(number, handler)


def supervise(size: int, store: JobStore, notify: Callable[[str], None], restarts: int = 0) -> Supervisor:
    supervisor = Supervisor(store, size, notify, restarts)
    for rank in range(size):
        supervisor.claim([rank])
    return supervisor


def link(store: JobStore, ranks: int) -> None:
    for rank in range(ranks):
        announce_linked(store.store, rank)


@pytest.fixture
def other(store: JobStore) -> Iterator[JobStore]:
    """The part of a second supervisor."""
    with closing(JobStore.find(store.address, "", 30)) as job:
        yield job


@pytest.fixture
def launch(store: JobStore, tmp_path: Path) -> Launch:
    """Runs a script as three ranks, of which some have said that they are linked; the ending, and what was told."""

    def launched(script: str, linked: int = 3) -> tuple[JobOutcome, list[str]]:
        told: list[str] = []
        job = supervise(3, store, told.append)
        with job.run_ranks(build_command(script, tmp_path), tmp_path):
            link(store, linked)
            return job.wait(), told

    return launched


def test_who_dies_is_declared_dead_and_told_of_and_the_others_make_a_good_end(
    launch: Launch, store: JobStore, tmp_path: Path
) -> None:
    out = tmp_path / "out"
    ending, (line,) = launch(f"[ $RANK = 1 ] && kill -9 $$; outlive 1; echo $RANK $WORLD_SIZE >> {out}")
    assert ending == JobOutcome(0)
    assert re.fullmatch(r"node 1 was terminated by SIGKILL after \d+\.\d s; the others continued", line)
    assert [*map(Liveness(store.store).is_dead, range(3))] == [False, True, False]
    assert sorted(out.read_text().split("\n")) == ["", "0 3", "2 3"]


def test_a_death_before_all_are_linked_ends_the_job(launch: Launch) -> None:
    ending, told = launch("[ $RANK = 1 ] && kill -9 $$; exec sleep 50", linked=2)
    assert (ending.code, ending.is_reported, told) == (LostNeighborError.exit_code, False, [])
    assert "node 1 was terminated by SIGKILL" in ending.reason
    assert "before all nodes were linked, so the others were stopped" in ending.reason


def test_who_fails_otherwise_ends_the_job_with_its_word(launch: Launch) -> None:
    word = '{"message": "node 2 diverged", "timestamp": 1}'
    ending, told = launch(
        f"[ $RANK = 0 ] && kill -9 $$; [ $RANK = 2 ] && echo '{word}' > $TORCHELASTIC_ERROR_FILE && outlive 0 && exit 2"
        "; exec sleep 50"
    )
    assert (ending, told) == (JobOutcome(2, "node 2 diverged"), [])


def test_who_diverges_is_left_behind_and_all_who_do_say_so(launch: Launch) -> None:
    word = '{"message": "node 2 diverged", "timestamp": 1}'
    diverge = f"echo '{word}' > $TORCHELASTIC_ERROR_FILE && exit 5"
    ending, (line,) = launch(f"[ $RANK = 2 ] && {diverge}; outlive 2")
    assert ending == JobOutcome(0)
    assert re.match(r"node 2 diverged after \d+\.\d s", line)


def test_if_all_diverge_the_first_says_so(launch: Launch) -> None:
    word = '{"message": "it diverged", "timestamp": 1}'
    ending, told = launch(f"echo '{word}' > $TORCHELASTIC_ERROR_FILE && exit 5")
    assert (ending, told) == (JobOutcome(5, "it diverged"), [])


def test_who_comes_back_too_late_is_ended_with_the_others(store: JobStore, tmp_path: Path) -> None:
    told: list[str] = []
    job, out = supervise(2, store, told.append, restarts=9), tmp_path / "out"
    script = """
        echo $RANK >> out
        [ $RANK = 1 ] && [ $(grep -c 1 out) = 1 ] && kill -9 $$
        [ $RANK = 1 ] && exec sleep 50
        until [ $(grep -c 1 out) = 2 ]; do sleep 0.01; done
    """
    with job.run_ranks(build_command(script, tmp_path), tmp_path):
        link(store, 2)
        assert job.wait() == JobOutcome(0)
    assert sorted(out.read_text().split()) == ["0", "1", "1"]
    assert told[1].startswith("node 1 did not rejoin in time after ")


def test_who_is_killed_is_started_again_as_often_as_allowed(store: JobStore, tmp_path: Path) -> None:
    told: list[str] = []
    job, out = supervise(2, store, told.append, restarts=2), tmp_path / "out"
    script = """
        echo $RANK >> out
        [ $RANK = 1 ] && [ $(grep -c 1 out) -lt 3 ] && kill -9 $$
        until [ $(grep -c 1 out) = 3 ]; do sleep 0.01; done
        [ $RANK = 1 ] || outlive 1
    """
    with job.run_ranks(build_command(script, tmp_path), tmp_path):
        link(store, 2)
        assert job.wait() == JobOutcome(0)
    assert sorted(out.read_text().split()) == ["0", "1", "1", "1"]
    assert [line.endswith(" s; restarting it") for line in told] == [True, True]


def test_where_all_die_the_first_is_named(launch: Launch) -> None:
    ending, told = launch("[ $RANK = 2 ] || outlive 2; kill -11 $$")
    assert (ending.code, told) == (LostNeighborError.exit_code, [])
    assert ending.reason.startswith("node 2 was terminated by SIGSEGV after ")
    assert ending.reason.endswith("no node is left")


def test_nobody_is_left_behind(store: JobStore, tmp_path: Path) -> None:
    out = tmp_path / "pids"
    job = supervise(2, store, print)

    def interrupted() -> None:
        with job.run_ranks(["sh", "-c", f"echo $$ >> {out}; exec sleep 50"], tmp_path):
            while not out.exists() or len(out.read_text().split()) < 2:
                sleep(0.01)
            raise ValueError("here")

    with pytest.raises(ValueError, match="here"):
        interrupted()
    for pid in out.read_text().split():
        with pytest.raises(ProcessLookupError):
            os.kill(int(pid), 0)


def test_a_signal_that_arrives_while_a_rank_is_polled_ends_the_job(store: JobStore, tmp_path: Path) -> None:
    """`Popen.poll` keeps its lock if a signal's handler raises just after it is taken, and the job would never end."""
    job, lock, signals = supervise(1, store, print), Lock(), [signal.SIGINT]

    class SignalingLock:
        release = lock.release

        def acquire(self, blocking: bool) -> bool:
            assert lock.acquire(blocking)
            if signals:
                signal.raise_signal(signals.pop())
            return True

    def interrupted() -> None:
        with job.run_ranks(["sleep", "50"], tmp_path):
            job._running[0].subprocess_handlers[0].proc._waitpid_lock = SignalingLock()
            job.wait()

    with pytest.raises(SignalException):
        interrupted()
    assert not lock.locked()


@pytest.mark.parametrize(("events", "code"), [("", 4), ("dead report", 0), ("report dead", 4)])
def test_exit_code_4_ends_the_job_unless_the_rank_was_left_out_before(
    launch: Launch, store: JobStore, events: str, code: int
) -> None:
    """Neighbors also declare a rank dead that ends the run, when it closes its links."""
    world = replace(World.single_rank(Transport(survive=True)), rank=1, store=store.store)
    for event in events.split():
        if event == "dead":
            Liveness(store.store).declare_dead(1)
        else:
            world.report(0, LostNeighborError("stop"))
    assert launch("[ $RANK = 1 ] && exit 4; outlive 1")[0].code == code
    assert (store.open_ending().find_failure() is not None) == events.startswith("report")


@pytest.mark.parametrize(
    ("first", "second", "joins", "codes"),
    [
        ("kill -9 $$", "outlive 0", False, [0, 0]),
        ("exit 2", "exec sleep 50", False, [2, 2]),
        ("exec sleep 50", "exit 2", False, [2, 2]),
        ("outlive 1", "exit 2", True, [0, 2]),
        ("true", "exec sleep 50", True, [0, 4]),
    ],
    ids=["keeper waits", "keeper ends all", "other ends all", "failed join harms nobody", "late join ends"],
)
def test_two_supervisors(
    store: JobStore, other: JobStore, tmp_path: Path, first: str, second: str, joins: bool, codes: list[int]
) -> None:
    supervisors = [Supervisor(job, 2, print) for job in (store, other)]
    assert [each.claim([rank]) for rank, each in enumerate(supervisors)] == [0, 1]
    if joins:
        announce_linked(other.store, 1)
    started = Barrier(2, lambda: [link(job, 2) for job in (store, other)])
    release = supervisors[1]._claims.release
    supervisors[1]._claims.release = lambda rank: (release(rank), sleep(0.1))  # meanwhile the keeper ends the job

    def run(supervisor: Supervisor, script: str) -> int:
        with supervisor.run_ranks(build_command(script, tmp_path), tmp_path):
            started.wait()
            return supervisor.wait().code

    with ThreadPoolExecutor(2) as pool:
        assert [*pool.map(run, supervisors, (first, second))] == codes


def test_closing_starts_no_thread(store: JobStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """A supervisor exits right after it, and Python cannot start a thread safely then."""
    before = set(list_threads())
    store.build_environment(0, 1)
    (acceptor,) = set(list_threads()) - before
    started: list[Thread] = []
    monkeypatch.setattr(Thread, "start", lambda thread: started.append(thread))
    store.close()
    acceptor.join()
    assert started == []
