"""On slow links a message is nearly always under way, so that a host fails in the middle of one."""

from time import sleep

import pytest

from tests.hosts.hosts import Hosts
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

pytestmark = [pytest.mark.long, pytest.mark.processes]

MODEL = {"name": "mlp", "hidden": [4096]}
"""1.2 MB, which take a second to two neighbors."""


def wait_for_half_a_message(hosts: Hosts, rounds: int) -> None:
    train_on(hosts, range(hosts.count), rounds)
    sleep(0.6)  # a round begins with a pause of 0.2 s


@pytest.mark.parametrize(("method", "rounds"), [("DSGD", 60), ("Streaming", 200)])
def test_the_others_go_on_if_a_host_fails_in_the_middle_of_a_message(
    create_hosts: CreateHosts, method: str, rounds: int
) -> None:
    """First its connections are closed, and then it falls silent."""
    hosts = create_hosts(3, "--rate", "20mbit")
    write_job(hosts, ring(3), rounds, algorithm=f"paced:{method}", model=MODEL, evaluate_every=rounds)
    commands = hosts.start_ranks(TRAIN, **VARIABLES)
    wait_for_half_a_message(hosts, 3)
    hosts.kill(2)
    train_on(hosts, range(2), 3)
    commands[2] = start_again(hosts, TRAIN, 2, through=1)
    commands[2].wait_for("node 2 rejoined", PATIENCE_S)
    wait_for_half_a_message(hosts, 3)
    hosts.power_off(2)
    train_on(hosts, range(2), 3)
    hosts.lift_rate()
    finish(hosts, commands[:2])
    assert [each is None for each in read_rows(hosts, 0)[-1]["node_accuracy"]] == [False, False, True]


def test_without_survive_the_others_do_not_wait_for_the_rest_of_a_message(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(2, "--rate", "5mbit")
    write_job(hosts, [(0, 1)], model=MODEL, transport={"timeout_s": 10 * PATIENCE_S})
    commands = hosts.start_ranks(TRAIN, **VARIABLES)
    wait_for_half_a_message(hosts, 1)
    hosts.kill(1)
    assert commands[0].wait(PATIENCE_S) == 4
    assert "connection closed" in commands[0].output
