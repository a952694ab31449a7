"""One host's accident is not the job's, in an experiment with `survive` on hosts."""

import json
import signal

import pytest

from tests.hosts.hosts import DECENTRAL, Command, Hosts
from tests.hosts.jobs import (
    PATIENCE_S,
    TRAIN,
    VARIABLES,
    CreateHosts,
    finish,
    read_rows,
    ring,
    start_again,
    train_on,
    write_job,
)

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(600)]

PRONE = '''\
"""A method to which a file can give an accident."""
import time
from dataclasses import dataclass
from pathlib import Path

from decentral import algorithms


@dataclass(frozen=True, kw_only=True)
class Prone(algorithms.DSGD):
    async def compute_gradient(self, x, peer):
        answer = await super().compute_gradient(x, peer)
        if not x.is_meta:
            time.sleep(0.001 if Path("hurry").exists() else 0.25)
            kinds = [file.suffix for file in Path().glob("accident.*") if not file.unlink()]
            answer.gradient.mul_(1e5 if ".spike" in kinds else 1)
            if ".disk" in kinds:
                Path("/dev/full").write_text("a line")
            if ".exception" in kinds:
                raise ValueError("the method's own")
        return answer
'''


def start_job(hosts: Hosts) -> list[Command]:
    write_job(hosts, ring(hosts.count), rounds=300, algorithm="prone:Prone")
    hosts.write("prone.py", PRONE)
    commands = hosts.start_ranks(TRAIN, **VARIABLES)
    train_on(hosts, range(hosts.count), 8)
    return commands


def test_the_job_outlives_a_spike_a_full_disk_an_interruption_and_a_changed_file(create_hosts: CreateHosts) -> None:
    commands = start_job(hosts := create_hosts(4))
    (hosts.get_disk(2) / "accident.spike").touch()
    for command in commands:  # node 0 is no neighbor of node 2
        command.wait_for("node 2 was evicted in round .*: its step is .* times as large")
    commands[2].wait_for("node 2 rejoined")
    status = hosts.start(1, [*DECENTRAL, "status", "run", "--json"], VARIABLES)
    assert status.wait() == 0
    assert [node["host"] for node in json.loads(status.output)["nodes"]] == [f"host{host}" for host in range(4)]
    (hosts.get_disk(3) / "accident.disk").touch()
    assert commands[3].wait() == 4
    commands[1].wait_for("node 3 was evicted in round .*: it has a full disk")
    changed = start_again(hosts, [*TRAIN, "-s", "optimizer.lr=2"], 3, through=1)
    assert changed.wait() == 2
    for command in (changed, *commands[:3]):
        command.wait_for("node 3 reads a different experiment than node 0: optimizer.lr is 2.0, where node 0 has 0.1")
    commands[0].process.send_signal(signal.SIGINT)
    assert commands[0].wait() == 130
    finish(hosts, commands[1:3])
    assert read_rows(hosts, 1)[-1]["accuracy"] > 0.9


def test_each_host_says_whose_exception_has_ended_the_job(create_hosts: CreateHosts) -> None:
    commands = start_job(hosts := create_hosts(3))
    (hosts.get_disk(2) / "accident.exception").touch()
    for command in commands:
        assert command.wait() == 2
        (line,) = [line for line in command.output.splitlines() if "the method's own" in line]
        assert "node 2 failed: " in line


def test_a_host_that_ends_in_a_minority_does_not_pass_for_the_job(create_hosts: CreateHosts) -> None:
    commands = start_job(hosts := create_hosts(3))
    hosts.unplug(0)
    finish(hosts, commands[1:])
    assert commands[0].wait(PATIENCE_S) == 4
    assert "node 0 finished with 1 of 3 nodes, so its model is not the job's" in commands[0].output
