"""A job that loses each of its hosts in turn."""

from time import monotonic, sleep
from typing import Any

from tests.hosts.hosts import Hosts
from tests.hosts.jobs import (
    PATIENCE_S,
    TRAIN,
    VARIABLES,
    find_pause,
    finish,
    read_rows,
    ring,
    start_again,
    train_on,
    write_job,
)


def lose_each_host(hosts: Hosts, method: str, rounds: int) -> tuple[dict[str, Any], dict[str, Any], float]:
    """Return the last evaluation of that job and of an undisturbed one, and the longest pause of a living node.

    Both jobs begin to hurry after the same time, since `streaming` learns differently with more steps in a pass.
    """
    everyone, pauses, settings = range(hosts.count), [], {"rounds": rounds, "algorithm": f"paced:{method}"}
    write_job(hosts, ring(hosts.count), **settings)
    start_s = monotonic()
    commands = hosts.start_ranks(TRAIN, **VARIABLES)
    train_on(hosts, everyone, 5)
    for host in everyone:
        hosts.power_off(host)
        train_on(hosts, {*everyone} - {host}, 30)  # longer than the patience, also where no node waits
        pauses.append(find_pause(hosts, everyone))
        hosts.erase(host)
        write_job(hosts, ring(hosts.count), **settings)
        hosts.plug(host)
        commands[host] = start_again(hosts, TRAIN, host, through=(host + 2) % hosts.count)
        commands[host].wait_for(f"node {host} rejoined with the model of node", PATIENCE_S)
        train_on(hosts, everyone, 5)
    slow_s = monotonic() - start_s
    finish(hosts, commands)
    pause_s, last = max(*pauses, find_pause(hosts, everyone)), read_rows(hosts, 0)[-1]
    assert (last["round"], None in last["node_accuracy"]) == (rounds, False)
    hosts.remove("hurry")
    commands = hosts.start_ranks([*TRAIN[:-1], "calm"], **VARIABLES)
    sleep(slow_s)
    finish(hosts, commands)
    return last, read_rows(hosts, 0, "calm")[-1], pause_s
