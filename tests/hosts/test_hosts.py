"""The faults that the other tests here rely on do happen."""

import sys
from collections.abc import Callable

import pytest

from tests.hosts.hosts import Hosts

pytestmark = [pytest.mark.long, pytest.mark.processes]
LISTEN = "import socket, time; server = socket.create_server(('', 7000)); print('up', flush=True); time.sleep(99)"


def call(hosts: Hosts, caller: int, called: int) -> str:
    """Return the last line of an attempt to connect."""
    code = f"import socket; socket.create_connection(('{hosts.get_address(called)}', 7000), 0.5); print('connected')"
    command = hosts.start(caller, [sys.executable, "-c", code])
    command.wait()
    return command.output.splitlines()[-1]


def test_a_host_sees_only_its_own_disk(create_hosts: Callable[[int], Hosts]) -> None:
    hosts = create_hosts(2)
    assert hosts.start(0, ["touch", "own"]).wait() == 0
    assert (hosts.get_disk(0) / "own").exists()
    assert hosts.start(1, ["ls", "own"]).wait() != 0
    assert hosts.start(1, ["ls", str(hosts.get_disk(0) / "own")]).wait() != 0


def test_firewalls_and_hosts_without_power_are_silent(create_hosts: Callable[[int], Hosts]) -> None:
    hosts = create_hosts(3)
    hosts.start(0, [sys.executable, "-c", LISTEN]).wait_for("up")
    hosts.block(0, 1)
    assert "timed out" in call(hosts, 1, 0)
    assert call(hosts, 2, 0) == "connected"
    hosts.unblock(0, 1)
    assert call(hosts, 1, 0) == "connected"
    hosts.power_off(0)
    assert "timed out" in call(hosts, 2, 0)
    hosts.plug(0)
    assert "refused" in call(hosts, 2, 0)
