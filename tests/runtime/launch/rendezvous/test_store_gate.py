"""torch's store answers anybody. Without a gate, another user of the machine could erase keys and stall a job."""

import os
import socket
import sys
from datetime import timedelta

import pytest
from torch.distributed import TCPStore

from decentral.runtime.launch.rendezvous import gated_ports, store_gate
from decentral.runtime.launch.rendezvous.stores import StoreAddress, connect_to_store, host_store
from decentral.runtime.transport.tcp.addresses import LOOPBACK
from decentral.runtime.transport.tcp.listener import WrongSecretError
from tests.support.job_secrets import OTHER_SECRET, SECRET
from tests.support.users import as_another_user, needs_root

pytestmark = [pytest.mark.timeout(120), pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the gate")]
PATIENCE_S = 30.0
ADDRESSES = pytest.mark.parametrize("listening", [LOOPBACK, None])


@needs_root
@ADDRESSES
def test_another_user_needs_the_secret(listening: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECENTRAL_SECRET", SECRET)
    server = host_store(StoreAddress(LOOPBACK, listening), PATIENCE_S)
    server.set("key", "value")
    assert TCPStore(LOOPBACK, server.port).get("key") == b"value", "the job's user needs only torch's client"
    with as_another_user():
        with pytest.raises(RuntimeError):
            TCPStore(LOOPBACK, server.port, timeout=timedelta(seconds=0.1))
        member = connect_to_store(LOOPBACK, server.port, PATIENCE_S)
        assert member.get("key") == member.clone().get("key") == b"value"
        member.set("large", large := os.urandom(1 << 22))
        assert member.multi_get(["large"] * 4) == [large] * 4
        monkeypatch.setenv("DECENTRAL_SECRET", OTHER_SECRET)
        with pytest.raises(WrongSecretError, match="a different secret than the job"):
            connect_to_store(LOOPBACK, server.port, PATIENCE_S)


def test_the_server_behind_the_gate_answers_nobody() -> None:
    with gated_ports.open_port(LOOPBACK, 0) as hidden, pytest.raises(TimeoutError):
        socket.create_connection(hidden.getsockname(), 0.2, source_address=("127.0.0.2", 0))
    gated_ports.free_ports()


@ADDRESSES
def test_the_port_is_held_exactly_as_long_as_the_store(listening: str | None) -> None:
    """A script may start a store of its own there, in the line after `decentral.shutdown`."""
    address = StoreAddress(LOOPBACK, listening)
    first = host_store(address, PATIENCE_S)
    port = first.port
    first.set("key", "value")
    second = TCPStore(LOOPBACK, port, is_master=True, wait_for_workers=False, multi_tenant=True)
    third = host_store(address, PATIENCE_S, port)
    del first, second
    assert connect_to_store(LOOPBACK, port, PATIENCE_S).get("key") == b"value"
    del third
    assert TCPStore(LOOPBACK, port, is_master=True, wait_for_workers=False).num_keys() == 0


def test_a_listener_of_this_user_does_not_vouch_for_another_host() -> None:
    """A stranger chooses its own port, and the kernel answers a query for it with a listener at that port."""

    class FromAnotherHost(socket.socket):
        def getpeername(self) -> tuple[str, int]:
            return "192.0.2.1", self.getsockname()[1]

    with FromAnotherHost() as listener:
        listener.bind(("", 0))
        listener.listen()
        assert not store_gate.is_from_own_user(listener)


def test_a_kernel_without_signed_segments_is_reported(monkeypatch: pytest.MonkeyPatch, event_log) -> None:
    monkeypatch.setattr(store_gate, "_TCP_MD5SIG_EXT", 9999)
    server = host_store(StoreAddress(LOOPBACK, LOOPBACK), PATIENCE_S)
    assert connect_to_store(LOOPBACK, server.port, PATIENCE_S).add("count", 1) == 1
    assert "answers anyone" in event_log.text
