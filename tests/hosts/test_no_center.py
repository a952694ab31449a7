"""After the start no host is needed by the others, and no way between hosts but the edges of the graph."""

import json
import sys

import pytest

from tests.hosts.hosts import DECENTRAL
from tests.hosts.jobs import (
    PATIENCE_S,
    ROUNDS,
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
from tests.hosts.lost_hosts import lose_each_host

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]
SCRIPT = """\
import time
from pathlib import Path
import torch
import decentral

decentral.init({"survive": True})
torch.manual_seed(decentral.rank())
model = torch.nn.Linear(20, 1)
model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), 0.1), topology="complete")
for epoch in range(5):
    for step in optimizer.steps(20):
        inputs = torch.randn(32, 20)
        optimizer.zero_grad()
        (model(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
        if not Path("hurry").exists():
            print("step", step, flush=True)
            if step >= 25 or decentral.stats(optimizer)["living_neighbors"] == 2:
                time.sleep(0.1 if step < 40 else 0.7)  # time for the loss of power, and for a return
    with decentral.evaluate_averaged(model):
        average = model.weight.tolist()[0]
Path("average").write_text(repr(average))
"""


@pytest.mark.long
@pytest.mark.parametrize("method", ["DSGD", "Streaming"])
def test_each_host_in_turn_loses_power_and_comes_back_with_an_empty_disk(
    create_hosts: CreateHosts, method: str
) -> None:
    """Run with -s for the losses."""
    last, calm, _ = lose_each_host(create_hosts(3), method, 300)
    print(f"loss {last['test_loss']:.4f}, undisturbed {calm['test_loss']:.4f}")  # noqa: T201
    assert last["test_loss"] < 1.1 * calm["test_loss"]


@pytest.mark.long
def test_without_the_first_host_the_others_measure_and_a_node_joins(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(3)
    write_job(hosts, ring(3), checkpoint={"every": ROUNDS // 2})
    _, second, _ = hosts.start_ranks(TRAIN, **VARIABLES)
    train_on(hosts, range(3), 10)
    hosts.power_off(0)
    train_on(hosts, [1, 2], 25)
    hosts.kill(2)
    third = hosts.start(2, [*DECENTRAL, "join", "run", "--node", "2"], VARIABLES)
    third.wait_for("node 2 rejoined with the model of node 1", PATIENCE_S)
    finish(hosts, [second, third])
    last = read_rows(hosts, 1)[-1]
    assert (last["round"], [each is None for each in last["node_accuracy"]]) == (ROUNDS, [True, False, False])
    assert (hosts.get_disk(1) / "run" / "checkpoints" / f"round-{ROUNDS:08}" / "manifest.json").exists()


def test_a_script_outlives_the_first_host_which_comes_back(create_hosts: CreateHosts) -> None:
    hosts, supervise = create_hosts(3), (*DECENTRAL, "supervise", "train.py")
    hosts.write("train.py", SCRIPT.replace('"survive": True', '"survive": True, "patience_s": 2'))
    commands = hosts.start_ranks(supervise, **VARIABLES)
    commands[0].wait_for("step 2\n", PATIENCE_S)
    hosts.power_off(0)
    commands[1].wait_for("step 25\n", PATIENCE_S)
    hosts.plug(0)
    commands[0] = start_again(hosts, supervise, 0, through=2)
    commands[0].wait_for("node 0 rejoined", PATIENCE_S)
    finish(hosts, commands)
    (average,) = {(hosts.get_disk(host) / "average").read_text() for host in range(3)}
    assert json.loads(average) == pytest.approx([1.0] * 20, abs=1e-3)


@pytest.mark.long
def test_without_survive_the_others_end_with_a_line_if_the_first_host_loses_power(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(2)
    write_job(hosts, [(0, 1)], transport={"timeout_s": 10})
    _, second = hosts.start_ranks(TRAIN, **VARIABLES)
    train_on(hosts, range(2), 5)
    hosts.power_off(0)
    assert second.wait(PATIENCE_S) == 4
    assert "node 0" in second.output.splitlines()[-1]


@pytest.mark.long
@pytest.mark.parametrize("survive", [False, True])
def test_hosts_that_are_no_neighbors_need_not_reach_each_other(create_hosts: CreateHosts, survive: bool) -> None:
    hosts = create_hosts(3)
    write_job(hosts, [(1, 0), (0, 2)], 40, evaluate_every=10, transport={"survive": survive}, checkpoint={"every": 20})
    hosts.block(1, 2)
    commands = hosts.start_ranks(TRAIN, **VARIABLES)
    finish(hosts, commands)
    rows = read_rows(hosts, 0)
    assert [row["round"] for row in rows] == [*range(0, 41, 10)]
    assert all(None not in row["node_accuracy"] for row in rows)
    assert not any("evicted" in command.output for command in commands)


@pytest.mark.long
@pytest.mark.parametrize("survive", [False, True])
def test_a_script_needs_only_the_edges(create_hosts: CreateHosts, survive: bool) -> None:
    """Until it calls torch.distributed itself."""
    hosts = create_hosts(3)
    script = SCRIPT.replace('"survive": True', f'"survive": {survive}').replace('"complete"', '"star"')
    script += "print('averaged', flush=True)\nwhile not Path('open').exists():\n    time.sleep(0.1)\n"
    hosts.write("train.py", script + "torch.distributed.all_reduce(total := torch.ones(1))\nprint(total)")
    hosts.write("hurry", "")
    hosts.block(1, 2)
    commands = hosts.start_ranks([sys.executable, "train.py"], **VARIABLES)
    for command in commands:
        command.wait_for("averaged", PATIENCE_S)
    hosts.unblock(1, 2)
    hosts.write("open", "")
    finish(hosts, commands)
    assert len({(hosts.get_disk(host) / "average").read_text() for host in range(3)}) == 1
    assert all("tensor([3.])" in command.output for command in commands)


@pytest.mark.long
def test_neighbors_that_cannot_connect_name_both_addresses(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(3)
    write_job(hosts, ring(3), transport={"connect_timeout_s": 15})
    hosts.block(1, 2)
    for command in hosts.start_ranks(TRAIN, **VARIABLES)[1:]:
        assert command.wait(PATIENCE_S) == 4
        line = command.output.splitlines()[-1]
        assert all(text in line for text in ("could not connect", hosts.get_address(1), hosts.get_address(2))), line


@pytest.mark.long
def test_the_script_for_torchrun_outlives_the_first_host(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(3)
    write_job(hosts, ring(3), 100)
    launch = (*DECENTRAL, "launch", "job.yaml", "--with", "torchrun", "--out", "run", "-o", "job.sh")
    assert hosts.start(0, launch).wait(PATIENCE_S) == 0
    hosts.write("job.sh", (hosts.get_disk(0) / "job.sh").read_text())
    variables = VARIABLES | {"PATH": f"{sys.prefix}/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
    commands = [hosts.start(host, ["bash", "job.sh", hosts.get_address(0), str(host)], variables) for host in range(3)]
    train_on(hosts, range(3), 5)
    hosts.kill(0)
    hosts.write("hurry", "")
    assert [command.wait(PATIENCE_S) for command in commands[1:]] == [0, 0]
    assert read_rows(hosts, 1)[-1]["round"] == 100
