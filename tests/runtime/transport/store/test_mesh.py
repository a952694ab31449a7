"""The store of a job that survives failures, over real sessions: it needs no particular endpoint."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta

import pytest
from torch.distributed import DistError, PrefixStore

from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.transport.store import mesh
from decentral.runtime.transport.store.operations import is_first_to_ask, raise_number, read_number
from decentral.runtime.transport.tcp import endpoint
from decentral.runtime.transport.tcp.event_loop import get_loop
from tests.runtime.transport.tcp.endpoints import PATIENCE_S, open_job, wait_until

pytestmark = pytest.mark.timeout(90)


@pytest.fixture(autouse=True)
def quick_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (mesh, endpoint):
        monkeypatch.setattr(module, "TICK_S", 0.02)


def test_what_one_end_of_a_chain_writes_reaches_the_other_and_a_newcomer() -> None:
    with open_job(0, 1, 2) as members:
        stores = [PrefixStore("part", member.store) for member in members]
        stores[0].set("bytes", bytes(range(256)) * 1000)
        for number, store in enumerate(stores):
            store.add("count", number)
            raise_number(members[number].store, "largest", 10 - number)
        assert stores[3].get("bytes") == bytes(range(256)) * 1000
        wait_until(lambda: [store.add("count", 0) for store in stores] == [6] * 4)
        wait_until(lambda: read_number(members[3].store, "largest") == 10)
        with closing(JobStore.find(members[3].endpoint.list_addresses()[0], "", PATIENCE_S)) as newcomer:
            assert newcomer.store.add("part/count", 0) == 6
        with pytest.raises(DistError, match="wait timeout"):
            stores[1].wait(["missing"], timedelta(milliseconds=10))


def count_firsts(members: list[JobStore], name: str) -> set[int]:
    """Let all ask for each of many keys at once; return how many have been first for a key."""
    with ThreadPoolExecutor(len(members)) as pool:
        answers = pool.map(lambda each: [is_first_to_ask(each.store, f"{name}/{key}") for key in range(12)], members)
    return {sum(of_key) for of_key in zip(*answers, strict=True)}


def test_one_of_all_is_first_also_when_the_first_endpoint_has_gone() -> None:
    """All have joined through that one, so they dial each other once it is gone."""
    with open_job(0, 0, 0) as (first, *others):
        assert count_firsts([first, *others], "before") == {1}
        first.store.set("last words", "are passed on")
        first.close()
        wait_until(lambda: all(each.mesh.reachable == {other.endpoint.id for other in others} for each in others))
        assert count_firsts(others, "after") == {1}
        assert {each.store.get("last words") for each in others} == {b"are passed on"}


def test_counts_are_whole_again_after_a_session_has_broken() -> None:
    with open_job(0) as (first, other):
        (session,) = first.endpoint.sessions
        get_loop().call_soon_threadsafe(session.abort)
        for member in (first, other):
            member.store.add("count", 2)
        wait_until(lambda: not session.is_open and first.store.add("count", 0) == other.store.add("count", 0) == 4)


def test_a_silent_session_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint, "SILENT_S", 0.2)
    with open_job(0) as (first, other):
        (session,) = first.endpoint.sessions
        monkeypatch.setattr(other.endpoint.sessions[0], "send", lambda *_: None)
        wait_until(lambda: not session.is_open)
