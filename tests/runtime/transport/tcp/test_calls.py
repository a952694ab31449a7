"""Nodes call each other through their endpoints, whichever can dial; strangers get nothing and end nothing."""

import gc
import os
import socket
import ssl
import tracemalloc
from collections.abc import Iterator
from contextlib import closing, contextmanager
from queue import SimpleQueue

import pytest

from decentral.errors import ConfigError
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.tcp import calls, listener
from decentral.runtime.transport.tcp.addresses import LOOPBACK, Address, Place
from decentral.runtime.transport.tcp.calls import Call, Contact
from decentral.runtime.transport.tcp.encrypted_stream import EncryptedStream
from decentral.runtime.transport.tcp.event_loop import run_in_loop
from tests.runtime.transport.tcp.endpoints import PATIENCE_S, open_job, wait_until
from tests.runtime.transport.tcp.stranger import FOR_SESSION, pester
from tests.support.job_secrets import OTHER_SECRET, SECRET

pytestmark = pytest.mark.timeout(90)


@pytest.fixture(autouse=True)
def secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECENTRAL_SECRET", SECRET)


@contextmanager
def call(
    caller: JobStore, callee: JobStore, is_bulk: bool = False
) -> Iterator[tuple[EncryptedStream, EncryptedStream]]:
    """Provide both ends of a new stream."""
    arrived: SimpleQueue[Call] = SimpleQueue()
    line = callee.calls.listen(arrived.put)
    (own,) = caller.calls.call(line.contact, ["words", 1], [is_bulk])
    words, (other,) = arrived.get(timeout=PATIENCE_S)
    assert words == ["words", 1]
    with closing(EncryptedStream(own, PATIENCE_S)) as one, closing(EncryptedStream(other, PATIENCE_S)) as another:
        yield one, another


def assert_carries(one: EncryptedStream, other: EncryptedStream) -> None:
    for sender, receiver in ((one, other), (other, one)):
        sender.send(message := os.urandom(100))
        assert receiver.receive(100) == message


def test_a_node_without_an_open_port_calls_and_is_called() -> None:
    with open_job(0) as (first, hidden):
        run_in_loop(hidden.endpoint.listener.close())
        for caller, callee in ((first, hidden), (hidden, first), (first, first)):
            with call(caller, callee) as streams:
                assert_carries(*streams)


def test_nodes_without_a_session_dial_each_address_until_one_leads_to_the_other() -> None:
    with open_job(0, 0) as (first, one, other), socket.create_server((LOOPBACK, 0)) as silent:
        true_address = other.endpoint.list_addresses()[0]
        wrong = [first.address, Address(*silent.getsockname())]
        one.endpoint.known_addresses[other.endpoint.id] = [*wrong, true_address]
        with call(one, other) as streams:
            assert_carries(*streams)
            assert streams[0]._connections[0].getpeername() == true_address


def test_a_failure_names_the_address_and_a_closed_line_takes_no_call() -> None:
    with open_job(0) as (first, other):
        line = other.calls.listen(print)
        line.close()
        with pytest.raises(ConnectionError, match=r"^nobody listens$"):
            first.calls.call(line.contact, [], [False])
    with open_job() as (alone,), pytest.raises(ConnectionError, match=f"^{first.address}: connection refused$"):
        alone.calls.call(Contact(first.endpoint.id, [first.address], "line"), [], [False])


def test_a_long_link_gets_several_connections_and_bbr_where_the_system_has_it() -> None:
    with open_job(0) as (first, other), socket.socket() as trial:
        for member in (first, other):
            member.endpoint.sessions[0].round_trip_s = 3.5 * calls.ROUND_TRIP_PER_CONNECTION_S
        with call(first, other) as (control, _), call(first, other, is_bulk=True) as bulk:
            assert [len(stream._connections) for stream in (control, *bulk)] == [1, 4, 4]
            assert_carries(*bulk)
            try:
                trial.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
            except (AttributeError, OSError):
                return
            for connection in (*bulk[0]._connections, *bulk[1]._connections):
                assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 3) == b"bbr"


@pytest.mark.parametrize(
    ("common", "own", "fault"),
    [(SECRET, OTHER_SECRET, "a different secret"), (SECRET, "", "no secret"), ("", OTHER_SECRET, "a secret")],
)
def test_another_secret_is_refused_and_learns_nothing(
    common: str, own: str, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DECENTRAL_SECRET", common)
    with open_job() as (first,):
        first.store.set("key", "value")
        monkeypatch.setenv("DECENTRAL_SECRET", own)
        with closing(JobStore(Place(LOOPBACK), PATIENCE_S)) as stranger:
            with pytest.raises(ConfigError, match=f"node 1 was rejected: it has {fault}"):
                stranger.join([first.address], "node 1")
            assert not stranger.store.check(["key"])
        wait_until(lambda: first.endpoint.refusals == 1)
        assert not first.endpoint.sessions


def test_a_stranger_that_does_not_check_the_certificate_is_refused_too() -> None:
    with open_job() as (first,), socket.create_connection(first.address, PATIENCE_S) as connection:
        connection.sendall(FOR_SESSION)
        connection.recv(100)
        careless = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        careless.check_hostname = False
        careless.verify_mode = ssl.CERT_NONE
        with careless.wrap_socket(connection) as wrapped:
            assert wrapped.version() == "TLSv1.3"
            wait_until(lambda: first.endpoint.refusals == 1)
        assert not first.endpoint.sessions


def test_a_node_of_another_job_with_the_same_secret_is_refused() -> None:
    with open_job() as (one,), open_job() as (other,):
        line = other.calls.listen(print)
        with pytest.raises(ConnectionError, match=f"{other.address}: another job answers"):
            one.calls.call(line.contact, [], [False])
        assert one.mesh.cards.keys() == {one.endpoint.id}


def test_a_ticket_holds_once(monkeypatch: pytest.MonkeyPatch) -> None:
    tickets: list[bytes] = []
    monkeypatch.setattr(calls, "dial", lambda address, ticket: tickets.append(ticket) or listener.dial(address, ticket))
    with open_job(0) as (first, other), call(other, first) as streams:
        with socket.create_connection(first.address, PATIENCE_S) as replayed:
            replayed.sendall(listener.PREFACE.pack(listener.MAGIC, listener.VERSION, *tickets))
            assert replayed.recv(100) == b""
        assert_carries(*streams)


@pytest.fixture
def frequent_collection() -> Iterator[None]:
    """Collect garbage as often as Python does by default. Only that frees asyncio's buffers of a failed handshake."""
    thresholds = gc.get_threshold()
    gc.set_threshold(700)
    yield
    gc.set_threshold(*thresholds)


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.long_except("0")
@pytest.mark.usefixtures("frequent_collection")
def test_any_bytes_at_the_port_take_bounded_memory_and_disturb_nobody(
    seed: int, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """asyncio takes 256 kB for each TLS connection, and as much again for each read."""
    monkeypatch.setattr(listener, "MOST_PENDING", 8)
    with open_job(0) as (first, other), call(first, other) as streams:
        sessions = [*first.endpoint.sessions]
        tracemalloc.start()
        try:
            left_open = pester(first.address, seed, 150)
            with closing(JobStore.find(first.address, "", PATIENCE_S)):
                peak_bytes = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        assert peak_bytes < 16e6
        assert len(first.endpoint.listener._pending) <= 8
        assert_carries(*streams)
        assert sessions[0].is_open
        for connection in left_open:
            connection.close()
    assert capfd.readouterr().err == ""


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_worker_does_not_keep_the_connections_of_a_dead_rank_open() -> None:
    with open_job(0) as (first, other), call(first, other) as (dying, living):
        may_end, let_end = os.pipe()
        if not (worker := os.fork()):
            os.read(may_end, 1)
            os._exit(0)
        try:
            assert_carries(dying, living)
            dying._connections[0].close()  # as the kernel does for a killed process: without a shutdown
            with pytest.raises(BrokenLinkError, match="connection closed"):
                living.receive(100)
        finally:
            os.write(let_end, b"!")
            os.waitpid(worker, 0)
            os.close(may_end)
            os.close(let_end)
