"""Parts of a graph train on and meet again, neighbors link around the dead, and nodes of tokens come back."""

import pytest

from tests.hosts.jobs import (
    PATIENCE_S,
    TRAIN,
    VARIABLES,
    CreateHosts,
    find_pause,
    finish,
    read_rows,
    ring,
    start_again,
    train_on,
    write_job,
)

pytestmark = [pytest.mark.long, pytest.mark.processes]


@pytest.mark.parametrize("method", ["DSGD", "Streaming"])
def test_the_parts_of_a_partition_train_on_and_mix_when_they_meet(create_hosts: CreateHosts, method: str) -> None:
    """Nodes 2 and 3 get far ahead meanwhile."""
    hosts, cut = create_hosts(4), [(one, other) for one in (0, 1) for other in (2, 3)]
    write_job(hosts, ring(4), 400, algorithm=f"paced:{method}", checkpoint={"every": 100})
    commands = hosts.start_ranks(TRAIN, **VARIABLES)
    train_on(hosts, range(4), 5)
    for host in (2, 3):
        (hosts.get_disk(host) / "fast").touch()
    for pair in cut:
        hosts.block(*pair)
    train_on(hosts, range(4), 45)
    for pair in cut:
        hosts.unblock(*pair)
    for host in (2, 3):
        (hosts.get_disk(host) / "fast").unlink()
    for host in (0, 1):
        commands[host].wait_for(f"node {host} rejoined with its own model", PATIENCE_S)
    train_on(hosts, range(4), 10)
    finish(hosts, commands)
    assert not any("with the model of" in command.output for command in commands)
    last = read_rows(hosts, 0)[-1]
    assert (last["round"], None in last["node_accuracy"]) == (400, False)
    print(f"longest pause {find_pause(hosts, range(4)):.1f} s")  # noqa: T201


def test_a_minority_that_has_run_ahead_goes_back_and_its_evaluations_do_not_count(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(3)
    write_job(hosts, ring(3), 1000, checkpoint={"every": 100})
    commands = hosts.start_ranks(TRAIN, **VARIABLES)
    train_on(hosts, range(3), 5)
    hosts.unplug(2)
    (hosts.get_disk(2) / "fast").touch()
    train_on(hosts, [2], 250)
    hosts.plug(2)
    commands[2].wait_for("node 2 rejoined with its own model", PATIENCE_S)
    train_on(hosts, range(3), 10)
    finish(hosts, commands)
    rows = read_rows(hosts, 2)
    assert [row["round"] for row in rows] == [*range(0, 1001, 50)]
    assert None not in (row["node_accuracy"][0] for row in rows)


@pytest.mark.parametrize("method", ["DSGD", "Streaming"])
def test_a_ring_heals_without_two_opposite_hosts(create_hosts: CreateHosts, method: str) -> None:
    """One of them comes back, and makes the link around it needless."""
    hosts = create_hosts(4)
    write_job(hosts, ring(4), 250, algorithm=f"paced:{method}", transport={"survive": True, "heal": True})
    commands = hosts.start_ranks(TRAIN, **VARIABLES)
    train_on(hosts, range(4), 5)
    for host in (0, 2):
        hosts.power_off(host)
    commands[1].wait_for("node 1 links with node 3 to bypass missing nodes", PATIENCE_S)
    train_on(hosts, [1, 3], 10)
    hosts.plug(2)
    commands[2] = start_again(hosts, TRAIN, 2, through=3)
    commands[2].wait_for("node 2 rejoined", PATIENCE_S)
    train_on(hosts, [1, 2, 3], 10)
    finish(hosts, commands[1:])
    assert [each is None for each in read_rows(hosts, 1)[-1]["node_accuracy"]] == [True, False, False, False]
    assert not any(f"node {node} was evicted" in command.output for node in (1, 3) for command in commands)


def test_nodes_of_a_token_method_come_back_and_resume(create_hosts: CreateHosts) -> None:
    hosts, settings = create_hosts(4), {"algorithm": {"name": "paced:Walk", "tokens": 2}, "checkpoint": {"every": 50}}
    write_job(hosts, ring(4), 300, **settings)
    commands = hosts.start_ranks(TRAIN, **VARIABLES)
    train_on(hosts, range(4), 5)
    hosts.power_off(0)
    train_on(hosts, range(1, 4), 5)
    hosts.plug(0)
    commands[0] = start_again(hosts, TRAIN, 0, through=2)
    commands[0].wait_for("node 0 rejoined", PATIENCE_S)
    train_on(hosts, range(4), 10)
    hosts.unplug(2)
    commands[2].wait_for("it has lost all its neighbors at once", PATIENCE_S)
    hosts.plug(2)
    commands[2].wait_for("node 2 rejoined", PATIENCE_S)
    finish(hosts, commands)
    finish(hosts, hosts.start_ranks([*TRAIN, "--continue", "-s", "rounds=320"], **VARIABLES))
    last = read_rows(hosts, 1)[-1]
    assert None not in last["node_accuracy"]
    assert [(token["number"], token["visit"]) for token in last["tokens"]] == [(0, 320), (1, 320)]
