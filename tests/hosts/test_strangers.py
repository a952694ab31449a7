"""A host of the lab that lacks the job's secret writes to all its stores and ports, and the job does not mind."""

import sys

import pytest

from decentral.experiment.jobs.running_job import read_running_job
from tests.hosts.hosts import PORT
from tests.hosts.jobs import PATIENCE_S, TRAIN, VARIABLES, CreateHosts, finish, read_rows, ring, train_on, write_job

pytestmark = [pytest.mark.long, pytest.mark.processes]
STRANGER = """\
import os, socket, sys
from contextlib import suppress
from decentral.runtime.launch.rendezvous.stores import find_running_store

what, *addresses = sys.argv[1:]
for host, port in (address.split(":") for address in addresses):
    if what == "noise":
        with suppress(OSError), socket.create_connection((host, int(port)), 5) as connection:
            connection.sendall(os.urandom(1000))
    elif store := find_running_store(host, int(port), 5):
        keys = store.list_keys()
        for prefix in {key.partition("/")[0] for key in keys}:
            store.set(f"{prefix}/roster/outcome", "2 the stranger has ended the job")
            store.set(f"{prefix}/run/0/fault/first", "2 the stranger has ended the run")
            store.set(f"{prefix}/roster/finished", "stranger")
            store.set(f"{prefix}/calls/message/1/1", "snapshot 2 token -")
        for key in keys:
            store.set(key, "1")
        print(len(keys), "keys are overwritten", flush=True)
os._exit(0)
"""


@pytest.mark.parametrize("survive", [True, False])
def test_what_a_stranger_writes_and_sends_is_not_acted_on(create_hosts: CreateHosts, survive: bool) -> None:
    hosts, members = create_hosts(4), range(3)
    write_job(hosts, ring(3), nodes=3, transport={"survive": survive})
    hosts.write("stranger.py", STRANGER)
    commands = hosts.start_ranks(TRAIN, members, **VARIABLES)
    train_on(hosts, members, 5)
    job = {"MASTER_ADDR": hosts.get_address(0), "MASTER_PORT": str(PORT), "WORLD_SIZE": "3", "RANK": "1"}
    refused = hosts.start(3, [*TRAIN, "-s", "transport.survive=true"], job | {"DECENTRAL_SECRET": "another"})
    assert refused.wait(PATIENCE_S) == 2
    assert "node 1 is refused: it has another secret than the job" in refused.output
    ports = [port for host in members for port in hosts.list_ports(host)]
    stores = [f"{hosts.get_address(0)}:{PORT}"]
    if survive:
        running = read_running_job(hosts.get_disk(0) / "run")
        stores += [f"{host}:{port}" for host, port in running.list_stores()]
    for what, addresses in (("keys", stores), ("noise", ports)):
        stranger = hosts.start(3, [sys.executable, "stranger.py", what, *addresses])
        assert stranger.wait(PATIENCE_S) == 0
        assert what == "noise" or "keys are overwritten" in stranger.output
        train_on(hosts, members, 10)
    finish(hosts, commands)
    assert not any(words in command.output for command in commands for words in ("left out", "stranger"))
    assert None not in read_rows(hosts, 0)[-1]["node_accuracy"]
