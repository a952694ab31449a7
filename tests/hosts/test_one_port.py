"""Jobs start and train where a host has one open port, none, or an address that is not on its interface."""

import shutil
import sys
from collections.abc import Callable

import pytest

from tests.hosts.hosts import PORT, Hosts
from tests.hosts.jobs import PATIENCE_S, TRAIN, VARIABLES, CreateHosts, finish, read_rows, ring, wait_until, write_job
from tests.hosts.streaming_script import PLAIN, SCRIPT, SUPERVISE, count_living, read_result

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(600),
    pytest.mark.skipif(shutil.which("nft") is None, reason="needs nft"),
]

MEMBERS, ROUTERS = range(3), (3, 4)
CAPTURE = """\
import socket
tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
tap.bind(("eth0", 3))
print("listening", flush=True)
with open("capture", "wb", buffering=0) as file:
    while True:
        file.write(tap.recv(1 << 17))
"""


def hide_first_in_cloud(hosts: Hosts) -> dict[str, str]:
    hosts.hide_behind_nat(0, ROUTERS[0], forwards=True)
    return {"MASTER_ADDR": hosts.get_address(ROUTERS[0])}


def hide_all(hosts: Hosts) -> dict[str, str]:
    hosts.close_ports(1, but=PORT)
    hosts.hide_behind_nat(2, ROUTERS[1])
    return hide_first_in_cloud(hosts)


def hide_two_in_clouds(hosts: Hosts) -> None:
    for host, router in zip((1, 2), ROUTERS, strict=True):
        hosts.hide_behind_nat(host, router, forwards=True)


NETWORKS: dict[str, Callable[[Hosts], object]] = {
    "all at once": hide_all,
    "firewall": lambda hosts: hosts.close_ports(1, but=PORT),
    "nat": lambda hosts: hosts.hide_behind_nat(2, ROUTERS[0]),
    "cloud": lambda hosts: hosts.hide_behind_nat(1, ROUTERS[0], forwards=True),
    "first in a cloud": hide_first_in_cloud,
}


def prepare(hosts: Hosts, change: Callable[[Hosts], object]) -> dict[str, str]:
    """Change the network, and return the variables of a job in it, which names no interface."""
    hosts.write("train.py", SCRIPT)
    further = change(hosts)
    return VARIABLES | {"GLOO_SOCKET_IFNAME": ""} | (further if isinstance(further, dict) else {})


def count_captured_weights(hosts: Hosts, host: int) -> int:
    """Return how many sequences of four of node 0's first weights a host's capture has."""
    weights, capture = (
        (hosts.get_disk(0) / "first-weights").read_bytes(),
        (hosts.get_disk(host) / "capture").read_bytes(),
    )
    assert len(capture) > len(weights)
    return sum(weights[start : start + 16] in capture for start in range(0, len(weights), 64))


@pytest.mark.parametrize(
    ("network", "mode"),
    [
        ("all at once", "survive"),
        ("all at once", "plain"),
        ("firewall", "survive"),
        ("nat", "plain"),
        ("cloud", "survive"),
        ("first in a cloud", "plain"),
    ],
)
@pytest.mark.long_except("all at once-survive")
def test_streams_link_all_hosts_and_show_nothing_of_the_model(
    create_hosts: CreateHosts, network: str, mode: str
) -> None:
    hosts = create_hosts(5)
    variables = prepare(hosts, NETWORKS[network]) | {"STEPS": "20", "STEP_S": "0.03", "RATE": "0.06"}
    hosts.start(1, [sys.executable, "-S", "-c", CAPTURE]).wait_for("listening")
    commands = hosts.start_ranks(SUPERVISE if mode == "survive" else PLAIN, MEMBERS, **variables)
    for each in commands:
        assert each.wait(PATIENCE_S) == 0, each.output
    assert "plan from probes of 3 links" in commands[0].output
    assert "omits a link" not in commands[0].output
    assert read_result(hosts, MEMBERS)[0] < 2.1  # from 2.3, in 40 steps
    assert count_captured_weights(hosts, 1) == 0


@pytest.mark.long
def test_the_capture_shows_the_model_over_gloo(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(2)
    hosts.write("train.py", SCRIPT.replace('{"survive": survives', '{"name": "gloo", "survive": survives'))
    hosts.start(1, [sys.executable, "-S", "-c", CAPTURE]).wait_for("listening")
    finish(hosts, hosts.start_ranks(PLAIN, **VARIABLES, STEPS="20"))
    assert count_captured_weights(hosts, 1) > 100


@pytest.mark.long
def test_an_experiment_listens_at_one_port_and_two_clouds_find_each_other(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(5)
    variables = prepare(hosts, hide_two_in_clouds)
    write_job(hosts, ring(3), 100, nodes=3)
    commands = hosts.start_ranks(TRAIN, MEMBERS, **variables)
    commands[0].wait_for(r"linked to nodes 1, 2 \(TCP\)", PATIENCE_S)
    assert [hosts.list_ports(host) for host in MEMBERS] == [[f"*:{PORT}"]] * 3
    finish(hosts, commands)
    assert None not in read_rows(hosts, 0)[-1]["node_accuracy"]


@pytest.mark.long
def test_a_forwarded_port_is_announced(create_hosts: CreateHosts) -> None:
    """As a rented container has it: the host listens at one port, and others dial another."""
    hosts = create_hosts(5)
    variables = prepare(hosts, lambda _: hosts.hide_behind_nat(2, ROUTERS[1]))
    hosts.hide_behind_nat(1, ROUTERS[0], forwards=(40123, 5000))
    write_job(hosts, ring(3), 20, nodes=3)
    job = variables | {"MASTER_ADDR": hosts.get_address(0), "MASTER_PORT": str(PORT), "WORLD_SIZE": "3"}
    own = {1: {"DECENTRAL_PORT": "5000", "DECENTRAL_ADDRESS": f"{hosts.get_address(ROUTERS[0])}:40123"}}
    finish(hosts, [hosts.start(host, TRAIN, job | {"RANK": str(host)} | own.get(host, {})) for host in MEMBERS])
    assert None not in read_rows(hosts, 0)[-1]["node_accuracy"]


def hide_two(hosts: Hosts) -> None:
    for host, router in zip((1, 2), ROUTERS, strict=True):
        hosts.hide_behind_nat(host, router)


@pytest.mark.long
def test_auto_plans_without_the_link_of_two_hosts_that_only_dial(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(5)
    commands = hosts.start_ranks(SUPERVISE, MEMBERS, **prepare(hosts, hide_two), STEPS="50", STEP_S="0.2", RATE="0.08")
    wait_until(lambda: count_living(hosts, [0]) == {2} and count_living(hosts, [1, 2]) == {1})
    finish(hosts, commands)
    assert all("the plan omits a link" in each.output for each in commands[1:])
    assert read_result(hosts, MEMBERS)[0] < 1.0


@pytest.mark.long
def test_an_edge_between_two_such_hosts_ends_the_job_and_both_name_addresses_and_ports(
    create_hosts: CreateHosts,
) -> None:
    hosts = create_hosts(5)
    variables = prepare(hosts, hide_two)
    write_job(hosts, ring(3), nodes=3)
    commands = hosts.start_ranks(TRAIN, MEMBERS, **variables)
    assert [command.wait(PATIENCE_S) for command in commands] == [4, 4, 4]
    for command in commands[1:]:
        line = command.output.splitlines()[-1]
        assert all(f"{hosts.get_address(router)}:{PORT}" in line for router in ROUTERS), line
        assert "DECENTRAL_ADDRESS" in line
