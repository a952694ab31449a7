"""`tree-allreduce` with `survive` on hosts with their own disks: through all accidents, the job has one history."""

import json
import signal
from pathlib import Path
from random import Random
from time import sleep

import pytest

from tests.hosts.accidents import SUPERVISE, Job
from tests.hosts.harmed_jobs import ACCIDENTS, HOSTS, harm_two_hosts
from tests.hosts.hosts import DECENTRAL, PORT
from tests.hosts.jobs import PATIENCE_S, CreateHosts

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(900)]

LONG = {"TREES": "complete", "EPOCHS": 25, "STEPS": 40}


def finish(job: Job, nodes: range | list[int]) -> None:
    """Let the job end, and compare the hosts' bits in each step but the last two before one was left out."""
    job.hosts.write("hurry", "")
    assert job.finish(nodes)["accuracy"] > 0.8
    states: dict[int, int] = {}
    for host in range(job.hosts.count):
        rows = job.read(host, "steps")
        for row, later in zip(rows, rows[2:], strict=False):
            if (later["step"], later["process"]) == (row["step"] + 2, row["process"]):
                assert states.setdefault(row["step"], row["state"]) == row["state"], (host, row)
    assert len(states) > 0.9 * int(job.variables["EPOCHS"]) * int(job.variables["STEPS"])


def test_two_accidents_at_a_time(create_hosts: CreateHosts) -> None:
    job, random = Job(create_hosts(HOSTS), **LONG).start_all(), Random(0)
    kinds = [kind for kind in ACCIDENTS if kind not in ("spike", "weights")]  # which reach all nodes, as under DDP
    for pair in zip(kinds[::2], kinds[1::2], strict=True):
        harm_two_hosts(job, pair, random, 8)
    finish(job, range(HOSTS))


def test_only_the_half_with_node_0_goes_on(create_hosts: CreateHosts) -> None:
    job = Job(hosts := create_hosts(4), **LONG).start_all()
    pairs = [(one, other) for one in (0, 3) for other in (1, 2)]
    for pair in pairs:
        hosts.block(*pair)
    job.commands[1].wait_for("reaches too few nodes", PATIENCE_S)
    steps = [job.count_steps(host) for host in (1, 2)]
    job.train_on([0, 3], 20)
    assert [job.count_steps(host) for host in (1, 2)] == steps
    for pair in pairs:
        hosts.unblock(*pair)
    job.train_on(range(4), 8)
    finish(job, range(4))


def test_the_job_waits_out_a_network_without_a_majority(create_hosts: CreateHosts) -> None:
    job = Job(hosts := create_hosts(3), **LONG).start_all()
    for host in range(3):
        hosts.unplug(host)
    sleep(15)
    for host in range(3):
        hosts.plug(host)
    job.train_on(range(3), 8)
    finish(job, range(3))


def test_one_broken_link_costs_no_node(create_hosts: CreateHosts) -> None:
    job = Job(hosts := create_hosts(3), **LONG).start_all()
    hosts.block(0, 2)
    job.train_on(range(3), 20)
    hosts.unblock(0, 2)
    finish(job, range(3))
    assert not any("rejoined" in command.output for command in job.commands.values())


def test_a_job_of_two_hosts_outlives_a_killed_process_on_either(create_hosts: CreateHosts) -> None:
    job = Job(hosts := create_hosts(2), **LONG).start_all()
    for host in range(2):
        hosts.start(host, ["kill", f"-{signal.SIGKILL}", str(job.read(host, "steps")[-1]["process"])]).wait()
        job.commands[host].wait_for("rejoined with", PATIENCE_S)
        job.train_on(range(2), 8)
    finish(job, range(2))


def test_a_path_heals_around_a_host_without_power(create_hosts: CreateHosts) -> None:
    job = Job(hosts := create_hosts(5), **LONG | {"TREES": "path", "HEAL": 1}).start_all()
    hosts.power_off(2)
    job.train_on([0, 1, 3, 4], 20)
    finish(job, [0, 1, 3, 4])


def test_a_new_host_joins_and_takes_over_from_host_0(create_hosts: CreateHosts) -> None:
    job = Job(hosts := create_hosts(4), size=2, MAX_NODES=3, **LONG).start_all()
    address = f"{hosts.get_address(1)}:{PORT}"
    job.commands[2] = hosts.start(2, [*SUPERVISE[:-1], "--join", address, "train.py"], job.variables)
    job.train_on(range(3), 8)
    hosts.kill(0)
    job.train_on([1, 2], 20)
    status = hosts.start(3, [*DECENTRAL, "status", address, "--json"], job.variables)
    assert status.wait() == 0
    assert [node["neighbors"] for node in json.loads(status.output)["nodes"][1:]] == [[2], [1]]
    finish(job, [1, 2])


def test_a_job_resumes_from_the_newest_checkpoint_with_equal_bits(create_hosts: CreateHosts) -> None:
    job = Job(hosts := create_hosts(3), **LONG).start_all()
    job.train_on(range(3), 90)
    for host in range(3):
        hosts.kill(host)
        (hosts.get_disk(host) / "steps.jsonl").unlink()
    (hosts.get_disk(0) / "checkpoint.pt").unlink()
    (hosts.get_disk(1) / "epoch-0.pt").replace(hosts.get_disk(1) / "checkpoint.pt")
    job.start_all()
    assert [job.read(host, "steps")[0]["step"] for host in range(3)] == [80] * 3
    finish(job, range(3))


def test_without_survive_all_hosts_start_a_ddp_script_again(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(3)
    hosts.write("train.py", (Path(__file__).parents[1] / "integrations/restarted_script.py").read_text())
    commands = hosts.start_ranks([*SUPERVISE, "1", "7"], GLOO_SOCKET_IFNAME="eth0")
    assert [command.wait(PATIENCE_S) for command in commands] == [0] * 3, commands[1].output
    (result,) = {(hosts.get_disk(host) / f"result-{host}.txt").read_text() for host in range(3)}
    assert result.startswith("5 ")
