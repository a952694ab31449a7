"""Over which network interface the ranks of a job reach each other, on hosts as people have them."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import local

import pytest
from torch.distributed import HashStore  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import MissingEnvironmentError
from decentral.runtime.launch import meeting
from decentral.runtime.launch.detection import LaunchedRank
from decentral.runtime.launch.meeting import Meeting, choose_interface
from decentral.runtime.transport.interfaces import Route, find_route, list_addresses
from tests.launch.conftest import netlab

TORCHRUN = ("run", "--hosts", "3", "--debian", "--", "torchrun", "--nnodes", "3", "--nproc-per-node", "1")
MEETING = ("--rdzv-backend", "c10d", "--rdzv-endpoint", "host0:29400", "-m", "decentral")
TRAIN = ("train", "quickstart", "-s", "nodes=3", "-s", "rounds=4", "-s", "topology=ring")

Hosts = Callable[[list[list[tuple[str, str]]], str], list[str | None]]


@pytest.fixture
def interfaces(monkeypatch: pytest.MonkeyPatch) -> Hosts:
    """Returns what each rank chooses, given the interfaces of its host and the address of the first rank's host."""
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    this = local()  # ranks are threads

    def route(_: str) -> Route:
        own = this.addresses[-1][1]
        return Route("127.0.0.1", "127.0.1.1") if this.rank == 0 else Route(own, this.first)

    def find(address: str) -> str | None:
        return next((name for name, own in this.addresses if own == address), None)

    monkeypatch.setattr(meeting, "find_route", route)
    monkeypatch.setattr(meeting, "find_interface", find)
    monkeypatch.setattr(meeting, "list_outward_addresses", lambda: this.addresses)
    monkeypatch.setattr(meeting, "list_addresses", lambda: this.addresses)

    def choose(hosts: list[list[tuple[str, str]]], first: str) -> list[str | None]:
        store = HashStore()

        def work(rank: int) -> str | None:
            this.rank, this.addresses, this.first = rank, hosts[rank], first
            launched = LaunchedRank("a test", rank, len(hosts), "host0", False, port=1)
            return choose_interface(launched, Transport(), Meeting(store, "host0"))

        with ThreadPoolExecutor(len(hosts)) as pool:
            return list(pool.map(work, range(len(hosts))))

    return choose


def test_the_first_host_learns_its_interface_from_the_others(interfaces: Hosts) -> None:
    """On Debian a host's own name is 127.0.1.1, by which no other host reaches it."""
    first = [("ens3", "192.168.0.1"), ("ib0", "10.0.0.1")]
    assert interfaces([first, [("eth1", "10.0.0.2")]], "10.0.0.1") == ["ib0", "eth1"]


def test_a_host_behind_a_router_uses_its_only_interface_or_asks_for_one(interfaces: Hosts) -> None:
    others = [("eth0", "198.51.100.7")]
    assert interfaces([[("eth0", "10.0.0.1")], others], "203.0.113.9") == ["eth0", "eth0"]
    told = r"rank 0 cannot tell which .* set transport.interface to .*: a0 \(10.0.0.1\), b0 \(10.1.0.1\)"
    with pytest.raises(MissingEnvironmentError, match=told):
        interfaces([[("a0", "10.0.0.1"), ("b0", "10.1.0.1")], others], "203.0.113.9")


def test_a_route_to_this_host_is_known() -> None:
    found = find_route("localhost")
    assert found is not None
    assert found.is_local
    for _, address in list_addresses():
        assert find_route(address) == (address, address)
    assert find_route("no-such-host.invalid") is None


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("machine")
@pytest.mark.parametrize("launcher", [(*TORCHRUN, *MEETING), ("mpirun", "--hosts", "3", "--debian", "--", "decentral")])
def test_ranks_on_three_debian_hosts_with_docker_train(launcher: tuple[str, ...], tmp_path: Path) -> None:
    done = netlab(*launcher, *TRAIN, "--out", str(tmp_path / "run"), seconds=120)
    assert done.returncode == 0, done.stderr[-3000:]
    assert ", over eth0\n" in done.stderr


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("machine")
def test_supervisors_find_stores_on_a_host_whose_name_is_loopback_to_itself(tmp_path: Path) -> None:
    by_hand = ("run", "--hosts", "2", "--debian", "--", "env", "MASTER_ADDR=host0", "decentral")
    survive = ("-s", "transport={survive: true, vacant: [1]}")
    done = netlab(*by_hand, *TRAIN, *survive, "--out", str(tmp_path / "run"), seconds=200)
    assert done.returncode == 0, done.stderr[-3000:]
    assert "linked by gloo to 2, over eth0\n" in done.stderr
