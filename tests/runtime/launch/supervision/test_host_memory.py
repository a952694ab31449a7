"""What a host remembers of its job, and when that does not count."""

from contextlib import closing
from pathlib import Path
from time import sleep

import pytest

from decentral.runtime.launch.supervision import job_store
from decentral.runtime.launch.supervision.host_memory import FOLDER, EarlierJob, HostMemory
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.transport.tcp.addresses import LOOPBACK, Address, Place
from decentral.runtime.transport.tcp.endpoint import Hello
from tests.support.job_secrets import SECRET

PEERS = [Address("10.0.0.2", 29400)]


@pytest.fixture(autouse=True)
def _remembered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    HostMemory("script", None, print).remember("job", PEERS, [3], 8)


def test_only_the_same_program_and_rank_find_the_job() -> None:
    for rank in (None, 3):
        assert HostMemory("script", rank, print).earlier == EarlierJob("job", PEERS)
    assert HostMemory("script", 2, print).earlier is None
    assert HostMemory("another", None, print).earlier is None


def test_a_failed_job_leaves_the_ranks_and_a_finished_one_nothing() -> None:
    HostMemory("script", None, print).forget_job()
    memory = HostMemory("script", None, print)
    assert (memory.earlier, memory.ranks, memory.places) == (None, [3], 8)
    memory.forget()
    assert not FOLDER.exists()


def test_a_damaged_file_and_a_folder_that_cannot_be_written_are_told() -> None:
    told: list[str] = []
    (FOLDER / "rank-3.json").write_text("{")
    memory = HostMemory("script", None, told.append)
    (FOLDER / "rank-3.json").unlink()
    FOLDER.rmdir()
    FOLDER.touch()
    for job in ("one", "two"):
        memory.remember(job, PEERS, [3], 8)
    unread, unwritten = told
    assert memory.earlier is None
    assert "cannot be read" in unread
    assert "needs the address of a live host" in unwritten


def test_a_job_does_not_yield_to_itself_through_a_host_that_it_has_called(monkeypatch: pytest.MonkeyPatch) -> None:
    """A rebooted host is called while it joins. Its note of that must not make the members give the job up."""
    monkeypatch.setenv("DECENTRAL_SECRET", SECRET)
    monkeypatch.setattr(job_store, "REPORT_EVERY_S", 0.02)
    member, rebooted = (JobStore(Place(LOOPBACK), 30) for _ in range(2))
    with closing(member), closing(rebooted):
        member.memory, rebooted.memory = (HostMemory("script", 3, print) for _ in range(2))
        member.begin()
        assert rebooted._yield_to(Hello(member.endpoint.job, "", "", [], True, program="script", step=5))
        rebooted.join([member.address], "the rebooted host")
        rebooted.publish_description("has arrived")
        assert member.read_description(waits=True)
        sleep(0.1)
        assert (member.memory.has_to_move, rebooted.memory.has_to_move) == (False, True)
