"""Hosts link over the address at which they have met, although the first one of their interface leads nowhere.

Given only an interface, gloo takes its first address.
"""

import sys
from itertools import combinations

import pytest

from tests.hosts.hosts import DECENTRAL, PORT, Hosts
from tests.hosts.jobs import PATIENCE_S, TRAIN, VARIABLES, CreateHosts, finish, read_rows, ring, train_on, write_job

pytestmark = [pytest.mark.long, pytest.mark.processes]
NETWORKS = {"IPv6": "fd77::{}", "secondary IPv4": "10.78.0.{}"}
INTERFACES = {"unnamed": "", "named": "eth0"}
SCRIPT = """\
import sys
import torch
import torch.distributed as dist
import decentral

survives = sys.argv[1] == "survive"
decentral.init({"survive": survives})
for algorithm in ["streaming"] if survives else ["dsgd", "streaming", "ddp"]:
    model = torch.nn.Linear(20, 1)
    model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), 0.05), algorithm=algorithm)
    for step in optimizer.steps(10):
        optimizer.zero_grad()
        model(torch.randn(32, 20)).square().mean().backward()
        optimizer.step()
total = torch.ones(1)
dist.all_reduce(total)
dist.all_reduce(total, group=dist.new_group())
dist.init_process_group("gloo")
dist.all_reduce(total)
dist.barrier()
print("total", total.item(), "by", dist.get_backend())
decentral.shutdown()
"""


def rewire(hosts: Hosts, network: str, interface: str) -> dict[str, str]:
    """Let hosts reach each other only over further addresses, and return the variables of a job that meets there."""
    if network == "secondary IPv4":  # the first host's address is then not even the first of its subnet
        hosts.add_address(0, NETWORKS[network].format(100))
    for host in range(hosts.count):
        hosts.add_address(host, NETWORKS[network].format(host + 1))
    for one, other in combinations(range(hosts.count), 2):
        hosts.block(one, other)
    return VARIABLES | {"MASTER_ADDR": NETWORKS[network].format(1), "GLOO_SOCKET_IFNAME": INTERFACES[interface]}


@pytest.mark.parametrize(("network", "interface"), [("IPv6", "unnamed"), ("secondary IPv4", "named")])
def test_an_experiment_its_baseline_and_the_doctor(create_hosts: CreateHosts, network: str, interface: str) -> None:
    hosts = create_hosts(2)
    variables = rewire(hosts, network, interface)
    for algorithm in ("dsgd", "ddp"):
        write_job(hosts, [(0, 1)], 20, algorithm=algorithm, transport={"connect_timeout_s": 40})
        finish(hosts, hosts.start_ranks([*TRAIN[:-1], algorithm], **variables))
        assert read_rows(hosts, 0, algorithm)[-1]["round"] == 20
    doctors = hosts.start_ranks([*DECENTRAL, "doctor"], **variables)
    finish(hosts, doctors)
    assert "Mbit/s, round trip" in doctors[0].output


@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize("mode", ["plain", "survive"])
def test_a_wrapped_loop_and_the_default_group(create_hosts: CreateHosts, network: str, mode: str) -> None:
    hosts = create_hosts(2)
    hosts.write("train.py", SCRIPT)
    commands = hosts.start_ranks([sys.executable, "train.py", mode], **rewire(hosts, network, "unnamed"))
    finish(hosts, commands)
    assert all("total 8.0" in command.output for command in commands)


def test_one_default_group_has_both_names_of_gloo(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(2)
    hosts.add_address(0, "10.77.0.100")
    hosts.write("train.py", SCRIPT)
    commands = hosts.start_ranks([sys.executable, "train.py", "plain"], MASTER_ADDR="10.77.0.100")
    finish(hosts, commands)
    assert "total 8.0 by gloo_at_address\n" in commands[0].output
    assert "total 8.0 by gloo\n" in commands[1].output


@pytest.mark.parametrize(("network", "interface"), [("IPv6", "named"), ("secondary IPv4", "unnamed")])
def test_a_host_comes_back(create_hosts: CreateHosts, network: str, interface: str) -> None:
    hosts = create_hosts(3)
    variables = rewire(hosts, network, interface)
    write_job(hosts, ring(3), 250)
    commands = hosts.start_ranks(TRAIN, **variables)
    for host, through in ((2, 0), (0, 1)):
        train_on(hosts, range(3), 5)
        hosts.kill(host)
        train_on(hosts, [1], 5)
        job = {"MASTER_ADDR": NETWORKS[network].format(through + 1), "MASTER_PORT": str(PORT), "WORLD_SIZE": "3"}
        commands[host] = hosts.start(host, TRAIN, variables | job | {"RANK": str(host), "LOCAL_RANK": "0"})
        commands[host].wait_for(f"node {host} rejoined with the model of node", PATIENCE_S)
    finish(hosts, commands)
    assert None not in read_rows(hosts, 0)[-1]["node_accuracy"]


def test_the_script_for_torchrun(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(2)
    variables = rewire(hosts, "IPv6", "unnamed") | {"PATH": f"{sys.prefix}/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
    first = variables.pop("MASTER_ADDR")
    write_job(hosts, [(0, 1)], 20, algorithm="dsgd", transport={})
    launch = (*DECENTRAL, "launch", "job.yaml", "--with", "torchrun", "--out", "run", "-o", "job.sh")
    assert hosts.start(0, launch).wait(PATIENCE_S) == 0
    hosts.write("job.sh", (hosts.get_disk(0) / "job.sh").read_text())
    finish(hosts, [hosts.start(host, ["bash", "job.sh", first, str(host)], variables) for host in range(2)])
    assert read_rows(hosts, 0)[-1]["round"] == 20
