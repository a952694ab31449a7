"""Hosts join a running job, leave it, lose their cable and change their address."""

from itertools import pairwise

import pytest

from tests.hosts.hosts import DECENTRAL, PORT, Command, Hosts
from tests.hosts.jobs import (
    PATIENCE_S,
    TRAIN,
    VARIABLES,
    CreateHosts,
    finish,
    read_rows,
    train_on,
    wait_until,
    write_job,
)
from tests.hosts.streaming_script import SCRIPT, SUPERVISE, count_living, read_result, read_steps

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(600)]

LAST_RATE = 0.006
JOB = VARIABLES | {"STEPS": "250", "EPOCHS": "1", "STEP_S": "0.25", "RATE": "0.06", "PATIENCE_S": "3"}


def join(hosts: Hosts, host: int, address: str, **variables: str) -> Command:
    return hosts.start(host, (*SUPERVISE[:-1], "--join", f"{address}:{PORT}", "train.py"), JOB | variables)


def take_steps(hosts: Hosts, which: list[int], count: int) -> float:
    """Wait until some hosts have taken further steps; return by how much the job's step has risen for each of them."""
    before = {host: len(read_steps(hosts, host)) for host in which}
    wait_until(lambda: all(len(read_steps(hosts, host)) >= before[host] + count for host in which))
    steps = {host: read_steps(hosts, host)[before[host] :] for host in which}
    return (steps[which[0]][-1][0] - steps[which[0]][0][0]) / (sum(map(len, steps.values())) / len(which))


def test_a_job_of_two_hosts_grows_to_five_and_loses_its_first_two(create_hosts: CreateHosts) -> None:
    """Run with -s for the losses. No host hurries, since the processor would then limit the passes, and so the loss."""
    hosts, most = create_hosts(5), {"MAX_NODES": "6"}
    hosts.write("train.py", SCRIPT)
    hosts.start_ranks(SUPERVISE, range(2), **JOB, **most)
    wait_until(lambda: count_living(hosts, [0, 1]) == {1})
    paces = [take_steps(hosts, [0, 1], 20)]
    hosts.write("linger", "")  # or the load of the processor would decide at which step they join, and so the loss
    newcomers = [join(hosts, host, hosts.get_address(host - 2), **most) for host in (2, 3)]
    wait_until(lambda: count_living(hosts, range(4)) == {3})
    newcomers.append(join(hosts, 4, hosts.get_address(3), **most))
    wait_until(lambda: count_living(hosts, range(5)) == {4})
    hosts.remove("linger")
    paces.append(take_steps(hosts, [*range(5)], 20))
    hosts.power_off(0)
    hosts.kill(1)
    wait_until(lambda: count_living(hosts, range(2, 5)) == {2})
    paces.append(take_steps(hosts, [2, 3, 4], 20))
    assert [each.wait(PATIENCE_S) for each in newcomers] == [0, 0, 0]
    loss, rate = read_result(hosts, range(2, 5))
    assert sorted(each.wait_for(r"node (\d) of at most 6 joins")[1] for each in newcomers) == ["2", "3", "4"]
    assert paces == pytest.approx([1, 1, 1], abs=0.2)

    for host in range(5):
        hosts.erase(host)
    hosts.write("train.py", SCRIPT)
    assert [each.wait(PATIENCE_S) for each in hosts.start_ranks(SUPERVISE, range(2, 5), **JOB)] == [0, 0, 0]
    calm_loss, calm_rate = read_result(hosts, range(2, 5))
    print(f"loss {loss:.4f}, of three undisturbed hosts {calm_loss:.4f}")  # noqa: T201
    assert loss < 1.1 * calm_loss
    assert rate == pytest.approx(calm_rate) == LAST_RATE


def test_a_host_behind_nat_joins_and_leaves_and_another_takes_its_place(create_hosts: CreateHosts) -> None:
    hosts, most = create_hosts(4), {"MAX_NODES": "2"}
    hosts.write("train.py", SCRIPT)
    hosts.hide_behind_nat(1, 3)
    first = hosts.start(0, SUPERVISE, JOB | most | {"DECENTRAL_PORT": str(PORT)})
    wait_until(lambda: count_living(hosts, [0]) == {0})
    visitor = join(hosts, 1, hosts.get_address(0), **most)
    wait_until(lambda: count_living(hosts, [0, 1]) == {1})
    refused = join(hosts, 2, hosts.get_address(0), **most)
    assert refused.wait(PATIENCE_S) == 2
    assert "all 2 nodes of the job have a process" in refused.output
    visitor.process.terminate()
    assert visitor.wait(PATIENCE_S) == 143
    wait_until(lambda: count_living(hosts, [0]) == {0})
    successor = join(hosts, 2, hosts.get_address(0), **most)
    wait_until(lambda: count_living(hosts, [0, 2]) == {1})
    finish(hosts, [first, successor])
    assert read_result(hosts, [0, 2])[0] < 0.5


def test_two_newcomers_that_cannot_reach_each_other_train_through_the_others(create_hosts: CreateHosts) -> None:
    hosts, most = create_hosts(6), {"MAX_NODES": "4"}
    hosts.write("train.py", SCRIPT)
    hosts.hide_behind_nat(2, 4)
    hosts.hide_behind_nat(3, 5)
    commands = hosts.start_ranks(SUPERVISE, range(2), **JOB, **most)
    wait_until(lambda: count_living(hosts, [0, 1]) == {1})
    commands += [join(hosts, host, hosts.get_address(host - 2), **most) for host in (2, 3)]
    wait_until(lambda: count_living(hosts, [0, 1]) == {3} and count_living(hosts, [2, 3]) == {2})
    assert take_steps(hosts, [2, 3, 0, 1], 25) == pytest.approx(1, abs=0.2)
    finish(hosts, commands)
    assert read_result(hosts, range(4))[0] < 0.5


def test_a_host_joins_an_experiment_by_the_address_of_any_member(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(3)
    transport = {"survive": True, "vacant": [2]}
    write_job(hosts, [], algorithm="paced:Streaming", topology="auto", transport=transport)
    commands = hosts.start_ranks(TRAIN, range(2), **VARIABLES)
    train_on(hosts, range(2), 5)
    commands.append(hosts.start(2, [*DECENTRAL, "join", f"{hosts.get_address(1)}:{PORT}"], VARIABLES))
    commands[2].wait_for("node 2 rejoined", PATIENCE_S)
    finish(hosts, commands)
    assert None not in read_rows(hosts, 2)[-1]["node_accuracy"]


def test_after_the_first_host_was_away_all_have_one_count_of_steps_again(create_hosts: CreateHosts) -> None:
    """The others must not give up its store for good, or they would stand still for much of each later epoch."""
    hosts = create_hosts(3)
    hosts.write("train.py", SCRIPT)
    commands = hosts.start_ranks(SUPERVISE, **VARIABLES, STEPS="25", EPOCHS="12", STEP_S="0.2", RATE="0.06")
    wait_until(lambda: count_living(hosts, range(3)) == {2})
    hosts.unplug(0)
    wait_until(lambda: count_living(hosts, [0]) == {0})
    take_steps(hosts, [0, 1, 2], 65)
    hosts.plug(0)
    wait_until(lambda: count_living(hosts, range(3)) == {2})
    take_steps(hosts, [0, 1, 2], 5)
    reunited = [len(read_steps(hosts, host)) for host in range(3)]
    assert take_steps(hosts, [1, 2, 0], 65) == pytest.approx(1, abs=0.2)
    counts = [len(read_steps(hosts, host)) - reunited[host] for host in range(3)]
    assert max(counts) < 1.25 * min(counts)
    finish(hosts, commands)
    assert read_result(hosts, range(3))[1] == pytest.approx(LAST_RATE)
    pause_s = max(later[2] - earlier[2] for earlier, later in pairwise(read_steps(hosts, 1)))
    print(f"longest pause {pause_s:.1f} s")  # noqa: T201


def test_a_host_changes_its_address_while_it_runs_and_another_before_it_is_started_again(
    create_hosts: CreateHosts,
) -> None:
    hosts = create_hosts(3)
    hosts.write("train.py", SCRIPT)
    commands = hosts.start_ranks(SUPERVISE, **JOB)
    wait_until(lambda: count_living(hosts, range(3)) == {2})
    hosts.replace_address(1, "10.77.0.98")
    wait_until(lambda: any("node 1 was evicted" in command.output for command in commands))
    take_steps(hosts, [0, 1, 2], 1)
    wait_until(lambda: count_living(hosts, range(3)) == {2})
    hosts.power_off(2)
    hosts.replace_address(2, "10.77.0.99")
    hosts.plug(2)
    job = {"MASTER_ADDR": "10.77.0.98", "MASTER_PORT": str(PORT), "WORLD_SIZE": "3", "RANK": "2"}
    commands[2] = hosts.start(2, SUPERVISE, JOB | job)
    commands[2].wait_for("node 2 rejoined", PATIENCE_S)
    take_steps(hosts, [0, 1, 2], 1)
    wait_until(lambda: count_living(hosts, range(3)) == {2})
    finish(hosts, commands)
    assert read_result(hosts, range(3))[0] < 0.5
