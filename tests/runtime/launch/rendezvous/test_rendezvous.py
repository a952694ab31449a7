"""Over which interface and address the ranks of a job reach each other, on hosts as people have them."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from pathlib import Path
from threading import local

import pytest
from torch.distributed import HashStore  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import MissingEnvironmentError
from decentral.runtime.launch.launchers.detection import LaunchedRank
from decentral.runtime.launch.rendezvous import link_address, store_rendezvous
from decentral.runtime.launch.rendezvous.link_address import LinkAddress, choose_link_address
from decentral.runtime.launch.rendezvous.store_rendezvous import Rendezvous
from decentral.runtime.transport.media import interfaces
from decentral.runtime.transport.media.gloo import loopback_interface
from decentral.runtime.transport.media.interfaces import Route, find_route, list_addresses
from tests.launch.conftest import netlab

TORCHRUN = ("run", "--hosts", "3", "--debian", "--", "torchrun", "--nnodes", "3", "--nproc-per-node", "1")
RENDEZVOUS = ("--rdzv-backend", "c10d", "--rdzv-endpoint", "host0:29400", "-m", "decentral")
TRAIN = ("train", "quickstart", "-s", "nodes=3", "-s", "rounds=4", "-s", "topology=ring")

Addresses = list[tuple[str, str]]
Choose = Callable[..., list[LinkAddress]]
FIRST = [("eth0", "192.168.1.10"), ("eth0", "10.0.0.1"), ("eth0", "2001:db8::1")]
SECOND = [("eth0", "192.168.2.10"), ("eth0", "10.0.0.2"), ("eth0", "2001:db8::2")]
OVER_IPV4 = Route("10.0.0.2", "10.0.0.1")
OVER_IPV6 = Route("2001:db8::2", "2001:db8::1")


@pytest.fixture
def choose(monkeypatch: pytest.MonkeyPatch) -> Choose:
    """Returns what each rank chooses, given the addresses of its host and the routes of the others to the first."""
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    this = local()  # ranks are threads
    monkeypatch.setattr(link_address, "find_route", lambda _: this.route)
    monkeypatch.setattr(interfaces, "list_local_bridges", list)
    for module in (interfaces, store_rendezvous):
        monkeypatch.setattr(module, "list_addresses", lambda: this.addresses)

    def choose(hosts: list[Addresses], routes: list[Route], interface: str | None = None) -> list[LinkAddress]:
        store = HashStore()
        routes = [Route("127.0.0.1", "127.0.1.1"), *routes]

        def work(rank: int) -> LinkAddress:
            this.addresses = hosts[rank]
            this.route = routes[rank]
            launched = LaunchedRank("a test", rank, len(hosts), "host0", False)
            return choose_link_address(launched, Transport(interface=interface), Rendezvous(store, "host0"))

        with ThreadPoolExecutor(len(hosts)) as pool:
            return list(pool.map(work, range(len(hosts))))

    return choose


def test_the_first_host_learns_its_interface_from_the_others(choose: Choose) -> None:
    """On Debian a host's own name is 127.0.1.1, by which no other host reaches it."""
    first = [("ens3", "192.168.0.1"), ("ib0", "10.0.0.1")]
    assert choose([first, [("eth1", "10.0.0.2")]], [OVER_IPV4]) == [("ib0", "10.0.0.1"), ("eth1", "10.0.0.2")]


def test_a_host_behind_a_router_uses_its_only_interface_or_asks_for_one(choose: Choose) -> None:
    second = [("eth0", "198.51.100.7")]
    routes = [Route("198.51.100.7", "203.0.113.9")]
    assert choose([[("eth0", "10.0.0.1")], second], routes) == [("eth0", "10.0.0.1"), *second]
    told = r"rank 0 cannot tell which .* set transport.interface to .*: a0 \(10.0.0.1\), b0 \(10.1.0.1\)"
    with pytest.raises(MissingEnvironmentError, match=told):
        choose([[("a0", "10.0.0.1"), ("b0", "10.1.0.1")], second], routes)


@pytest.mark.parametrize("interface", [None, "eth0"])
def test_links_listen_at_the_address_of_the_rendezvous(choose: Choose, interface: str | None) -> None:
    for route in (OVER_IPV4, OVER_IPV6):
        assert choose([FIRST, SECOND], [route], interface) == [("eth0", route.other), ("eth0", route.own)]


def test_a_named_interface_prevails_over_that_of_the_rendezvous(choose: Choose) -> None:
    private = [("wg0", "10.8.0.1"), ("wg0", "10.8.0.2")]
    assert choose([[*FIRST, private[0]], [*SECOND, private[1]]], [OVER_IPV6], "wg0") == private


def test_all_take_ipv4_if_one_rank_has_met_over_it(choose: Choose) -> None:
    """A name with addresses of both families leads each host another way, and gloo cannot link the two."""
    chosen = choose([FIRST, SECOND, [("eth0", "10.0.0.3")]], [OVER_IPV6, Route("10.0.0.3", "10.0.0.1")])
    assert [ip_address(address).version for _, address in chosen] == [4, 4, 4]


def test_ranks_of_one_host_take_loopback(choose: Choose) -> None:
    assert choose([FIRST, FIRST], [Route("2001:db8::1", "2001:db8::1")]) == [(loopback_interface(), "")] * 2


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
@pytest.mark.parametrize(
    "launcher", [(*TORCHRUN, *RENDEZVOUS), ("mpirun", "--hosts", "3", "--debian", "--", "decentral")]
)
def test_ranks_on_three_debian_hosts_with_docker_train(launcher: tuple[str, ...], tmp_path: Path) -> None:
    done = netlab(*launcher, *TRAIN, "--out", str(tmp_path / "run"), seconds=120)
    assert done.returncode == 0, done.stderr[-3000:]
    assert ", over network interface eth0\n" in done.stderr


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("machine")
def test_supervisors_find_stores_on_a_host_whose_name_is_loopback_to_itself(tmp_path: Path) -> None:
    by_hand = ("run", "--hosts", "2", "--debian", "--", "env", "MASTER_ADDR=host0", "decentral")
    survive = ("-s", "transport={survive: true, vacant: [1]}")
    done = netlab(*by_hand, *TRAIN, *survive, "--out", str(tmp_path / "run"), seconds=200)
    assert done.returncode == 0, done.stderr[-3000:]
    assert "linked to node 2 (TCP), over network interface eth0\n" in done.stderr
