"""Who is let into a job, where its stores listen, and which links it may use."""

from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta
from pathlib import Path
from queue import SimpleQueue
from threading import local

import pytest
import torch
from torch.distributed import HashStore

from decentral.config import Transport
from decentral.errors import ConfigError, LostNeighborError
from decentral.runtime.launch.groups import transport_choice
from decentral.runtime.launch.launchers.detection import LaunchedRank
from decentral.runtime.launch.rendezvous import admission, stores
from decentral.runtime.transport.media import nccl
from decentral.runtime.transport.media.interfaces import Route
from tests.cli.commands import start
from tests.support.job_secrets import SECRET

pytestmark = pytest.mark.timeout(90)


@pytest.mark.parametrize(
    ("common", "other", "fault"),
    [(b"a", b"b", "a different secret"), (b"a", None, "no secret"), (None, b"b", "a secret")],
)
def test_another_secret_is_refused_and_changes_nothing_for_the_others(
    common: bytes | None, other: bytes | None, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    known, store = local(), HashStore()
    for module in ("launch.rendezvous.admission", "launch.rendezvous.job_secret", "transport.secret"):
        monkeypatch.setattr(f"decentral.runtime.{module}.read_secret", lambda: known.secret)

    def admit(rank: int, secret: bytes | None) -> None:
        known.secret = secret
        part = admission.enter_store(store, f"node {rank}", 30) if rank else admission.prepare_store(store)
        admission.admit(part, rank, range(3), 7)

    with ThreadPoolExecutor(3) as pool:
        waiting = [pool.submit(admit, rank, common) for rank in (0, 2)]
        for _ in ("at the start", "later"):
            with pytest.raises(ConfigError, match=f"node 1 was rejected: it has {fault}"):
                admit(1, other)
            admit(1, common)
            assert [each.result() for each in waiting] == [None, None]


def test_a_first_node_that_waits_alone_says_how_to_rejoin(monkeypatch: pytest.MonkeyPatch) -> None:
    """A first host that is started again by its first command begins a new job, to which nobody comes."""
    lines, store = SimpleQueue[str](), HashStore()
    monkeypatch.setattr(admission, "NOTICE_S", 0)
    monkeypatch.setattr(admission, "log_event", lambda _level, _kind, line: lines.put(line))
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(admission.admit, store, 0, range(2), 7)
        line = lines.get(timeout=30)
        admission.admit(store, 1, range(2), 7)
        first.result()
    assert line.startswith("node 0 is waiting for node 1; ")
    assert line.endswith("set MASTER_ADDR to a live host of the job")


def test_a_first_node_that_has_waited_in_vain_says_how_to_rejoin() -> None:
    store = HashStore()
    store.set_timeout(timedelta(milliseconds=1))
    with pytest.raises(LostNeighborError, match=r"node 0 timed out waiting for node 1 .* MASTER_ADDR to a live host"):
        admission.admit(store, 0, range(2), 7)


def test_a_stranger_that_is_first_in_a_launchers_store_keeps_nobody_out(monkeypatch: pytest.MonkeyPatch) -> None:
    store = HashStore()
    admission.prepare_store(store).set("key", "the stranger's")
    monkeypatch.setenv("DECENTRAL_SECRET", SECRET)
    with ThreadPoolExecutor(1) as pool:
        entered = pool.submit(admission.enter_store, store, "node 1", 30, is_public=True)
        assert not wait([entered], 0.05).done
        admission.prepare_store(store).set("key", "the job's")
    assert entered.result().get("key") == b"the job's"


@pytest.mark.parametrize(
    ("route", "own", "one_machine", "address"),
    [
        (("10.0.0.1", "10.0.0.1"), ["10.0.0.1", "10.1.0.1"], False, ("10.0.0.1", "10.0.0.1")),
        (("127.0.0.1", "127.0.1.1"), ["10.0.0.1"], True, ("127.0.1.1", "127.0.1.1")),
        (("127.0.0.1", "127.0.1.1"), ["10.0.0.1", "fd00::1"], False, ("10.0.0.1", "10.0.0.1")),
        (("127.0.0.1", "127.0.1.1"), ["10.0.0.1", "10.1.0.1"], False, ("host0", None)),
        (("10.0.0.1", "203.0.113.9"), ["10.0.0.1"], False, ("host0", "10.0.0.1")),
    ],
    ids=["named", "one machine", "Debian", "Debian with two networks", "behind a router"],
)
def test_a_store_listens_where_the_others_come(
    route: tuple[str, str], own: list[str], one_machine: bool, address: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stores, "find_route", lambda _: Route(*route))
    monkeypatch.setattr(stores, "list_outward_addresses", lambda: [("eth", each) for each in own])
    assert stores.locate_store("host0", one_machine) == address


@pytest.mark.parametrize("survive", [False, True])
def test_auto_takes_nccl_and_mpi_only_without_survive(survive: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nccl, "is_available", lambda _: True)
    monkeypatch.setattr(nccl, "build_backend", lambda *_: "NCCL")
    monkeypatch.setattr(transport_choice, "MPIContext", lambda *_: "MPI")
    monkeypatch.setattr(transport_choice, "select_interfaces", lambda _: None)
    transport, launched = Transport(survive=survive), LaunchedRank("Open MPI", 0, 2, "host0", False, 1, mpi=True)
    assert transport_choice.choose_backend(transport, torch.device("cuda")) == (None if survive else "NCCL")
    assert transport_choice.init_mpi(launched, transport) == (None if survive else "MPI")


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_tls_that_is_missing_or_has_no_key_is_one_line(small: Path) -> None:
    process = start(small.parent, "train", str(small), GLOO_DEVICE_TRANSPORT="TCP_TLS")
    (line,) = process.communicate()[1].splitlines()
    assert process.returncode == 3
    assert line.startswith("decentral: GLOO_DEVICE_TRANSPORT=TCP_TLS, but ")
