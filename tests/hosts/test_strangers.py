"""A host of the lab that lacks the job's secret writes to all its ports, and the job does not mind."""

import sys
from pathlib import Path

import pytest

from tests.hosts.hosts import DECENTRAL, PORT, Command
from tests.hosts.jobs import (
    PATIENCE_S,
    TRAIN,
    VARIABLES,
    CreateHosts,
    finish,
    read_rows,
    ring,
    train_on,
    wait_until,
    write_job,
)
from tests.hosts.streaming_script import SCRIPT, SUPERVISE
from tests.runtime.transport.tcp import stranger
from tests.support.job_secrets import OTHER_SECRET

pytestmark = [pytest.mark.long, pytest.mark.processes]
NO_SECRET = {"DECENTRAL_SECRET": ""}

MOST_GROWTH_BYTES = 100e6
OVERWRITE = """\
import datetime, os, sys
from torch.distributed import TCPStore

store = TCPStore(sys.argv[1], int(sys.argv[2]), timeout=datetime.timedelta(seconds=5))
keys = store.list_keys()
for prefix in {key.partition("/")[0] for key in keys}:
    store.set(f"{prefix}/run/0/fault/first", "2 the stranger has ended the run")
for key in keys:
    store.set(key, "1")
print(len(keys), "keys are overwritten", flush=True)
os._exit(0)
"""
OWN_GROUPS = """\
import os, sys, torch, torch.distributed as dist, decentral

def use_own_group(*arguments, **options):
    dist.init_process_group("gloo", *arguments, **options)
    dist.all_reduce(total := torch.ones(1))
    assert total == 2

def use_decentral():
    decentral.init()
    model = torch.nn.Linear(2, 1)
    model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), 0.1), algorithm="dsgd")
    model(torch.ones(2)).backward()
    optimizer.step()
    return model

if sys.argv[1] == "before":
    use_own_group()
model = use_decentral()
if sys.argv[1] == "within":
    use_own_group("tcp://{MASTER_ADDR}:{MASTER_PORT}".format(**os.environ), rank=decentral.rank(), world_size=2)
decentral.shutdown()
if dist.is_initialized():
    dist.destroy_process_group()
use_own_group()
dist.destroy_process_group()
use_decentral()
dist.barrier()
"""


def read_peak_bytes(pid: int) -> int:
    return 1024 * int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0])


@pytest.mark.parametrize("survive", [True, False])
def test_what_a_stranger_writes_and_sends_is_not_acted_on(create_hosts: CreateHosts, survive: bool) -> None:
    """Without `survive`, the first host has torch's store, which only the job's own user there can overwrite."""
    hosts, members = create_hosts(4), range(3)
    write_job(hosts, ring(3), 400, nodes=3, algorithm="paced:Streaming", transport={"survive": survive})
    hosts.write("overwrite.py", OVERWRITE)
    hosts.write("stranger.py", Path(stranger.__file__).read_text())
    commands = hosts.start_ranks(TRAIN, members, **VARIABLES)
    train_on(hosts, members, 5)
    job = {"MASTER_ADDR": hosts.get_address(0), "MASTER_PORT": str(PORT), "WORLD_SIZE": "3", "RANK": "1"}
    refused = hosts.start(3, [*TRAIN, "-s", f"transport.survive={survive}"], job | {"DECENTRAL_SECRET": OTHER_SECRET})
    assert refused.wait(PATIENCE_S) == 2
    assert "node 1 was rejected: it has a different secret than the job" in refused.output
    if not survive:
        overwrite = [sys.executable, "overwrite.py", hosts.get_address(0), str(PORT)]
        assert (outsider := hosts.start(3, overwrite)).wait(PATIENCE_S) == 1
        assert "DistNetworkError" in outsider.output
        hosts.start(0, overwrite).wait_for("are overwritten")
        noise = [sys.executable, "-S", "stranger.py", hosts.get_address(0), str(PORT), "0", "300"]
        assert hosts.start(3, noise).wait(PATIENCE_S) == 0
    peaks = {pid: read_peak_bytes(pid) for host in members for pid in hosts.list_processes(host)}
    for host in (0, 1):  # the first has the store, and the others are alike
        (port,) = [each.removeprefix("*:") for each in hosts.list_ports(host) if each.startswith("*:")]
        pestering = hosts.start(
            3, [sys.executable, "-S", "stranger.py", hosts.get_address(host), port, str(host), "1500"]
        )
        assert pestering.wait(PATIENCE_S) == 0, pestering.output
    train_on(hosts, members, 10)
    assert max(read_peak_bytes(pid) - before for pid, before in peaks.items()) < MOST_GROWTH_BYTES
    finish(hosts, commands)
    assert not any(words in command.output for command in commands for words in ("evicted", "the stranger"))
    assert None not in read_rows(hosts, 0)[-1]["node_accuracy"]


@pytest.mark.parametrize("when", ["before", "within", "after"])
def test_a_scripts_own_groups_meet_at_the_guarded_port(create_hosts: CreateHosts, when: str) -> None:
    """torch's clients cannot prove the secret, and torch would make them meet at the store that rank 0 has there."""
    hosts = create_hosts(2)
    hosts.write("groups.py", OWN_GROUPS)
    finish(hosts, hosts.start_ranks([sys.executable, "groups.py", when]))


def test_torchrun_needs_a_secret_only_for_an_asynchronous_method(create_hosts: CreateHosts) -> None:
    """The checkpoints and averages of a synchronous one use our port too, with a secret that the ranks agree on."""
    write_job(hosts := create_hosts(3), [(0, 1), (1, 2)], rounds=20, transport={}, checkpoint={"every": 10})
    hosts.write("hurry", "")

    def run(*options: str) -> list[Command]:
        torchrun = (sys.executable, "-m", "torch.distributed.run", "--nnodes=3", f"--master-port={PORT}")
        words = (f"--master-addr={hosts.get_address(0)}", *TRAIN[1:], *options)
        return [hosts.start(host, [*torchrun, f"--node-rank={host}", *words], NO_SECRET) for host in range(3)]

    for command in run("-s", "algorithm=streaming"):
        assert command.wait(PATIENCE_S) != 0
        assert "found no DECENTRAL_SECRET" in command.output
    finish(hosts, run())
    assert read_rows(hosts, 0)[-1]["round"] == 20


def test_without_a_secret_no_job_starts_on_several_hosts_and_no_host_joins(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(2)
    hosts.write("train.py", SCRIPT)
    for command in hosts.start_ranks(SUPERVISE, DECENTRAL_SECRET=""):
        assert (command.wait(PATIENCE_S), command.output.count("\n")) == (2, 1), command.output
        assert "found no DECENTRAL_SECRET" in command.output
    variables = {"DECENTRAL_PORT": str(PORT), "MAX_NODES": "2", "STEPS": "5000", "STEP_S": "0.5"}
    hosts.start(0, SUPERVISE, variables | NO_SECRET)
    wait_until(lambda: f"*:{PORT}" in hosts.list_ports(0) or f"0.0.0.0:{PORT}" in hosts.list_ports(0))
    address = f"{hosts.get_address(0)}:{PORT}"
    for words in ((*SUPERVISE[:-1], "--join", address, "train.py"), (*DECENTRAL, "stop", address)):
        refused = hosts.start(1, words, NO_SECRET)
        assert (refused.wait(PATIENCE_S), "it has no secret" in refused.output) == (2, True), refused.output
    assert hosts.start(0, (*DECENTRAL, "status", address), NO_SECRET).wait(PATIENCE_S) == 0
