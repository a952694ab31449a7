"""Hosts of the lab that are nodes of two ranks each. With `-s -n0`, a test prints the times of a return."""

# ruff: noqa: T201

import json
import os
import signal
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from typing import Any

import pytest

from tests.hosts.hosts import DECENTRAL, Command, Hosts
from tests.hosts.jobs import PATIENCE_S, CreateHosts, wait_until
from tests.hosts.node_jobs import (
    LOOPS,
    OWN_PORT,
    STREAMING,
    SUPERVISED,
    VARIABLES,
    fine_tune_and_resume,
    finish,
    start_torchrun,
    train_each_kind_of_node,
)
from tests.hosts.small_gpt2 import save_small_gpt2
from tests.runtime.multirank.one_node import ONE_NODE
from tests.runtime.multirank.surviving_script import SCRIPT, read_steps

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(1500)]


def test_two_ranks_send_what_one_does_and_hold_half_the_state(create_hosts: CreateHosts) -> None:
    """Bytes are compared in rounds, since the pace of streams depends on the processor."""
    found = train_each_kind_of_node(create_hosts(2), [({"algorithm": "dsgd"}, 15), *[(STREAMING, 8)] * 3])
    alone = found.pop("alone")
    for divided in found.values():
        for key in ("loss", "sent", "bytes_sent"):
            assert divided[key][0] == pytest.approx(alone[key][0], rel=0.05), key
        assert mean(divided["loss"][1:]) == pytest.approx(mean(alone["loss"][1:]), rel=0.05)
        assert median(divided["state"][1:]) == pytest.approx(median(alone["state"][1:]) / 2, rel=0.01)


def start_training(hosts: Hosts, nodes: int, **settings: Any) -> tuple[list[Command], list[str]]:
    """Return the commands of a supervised job once all its ranks train, and the words of its script."""
    hosts.write("train.py", SCRIPT)
    script = ["train.py", json.dumps({"steps": 100, "epochs": 1, "replicas": 1, "hurried_s": 0.01} | settings)]
    commands = start_torchrun(hosts, [2] * nodes, *SUPERVISED, *script)
    wait_until(lambda: all(len(read_steps(hosts.get_disk(rank // 2), rank)) > 10 for rank in range(2 * nodes)))
    return commands, script


def read_losses(hosts: Hosts) -> set[float]:
    files = (hosts.get_disk(rank // 2) / f"result-{rank}" for rank in range(2 * hosts.count))
    return {json.loads(file.read_text())["loss"] for file in files}


def test_a_sharded_node_loses_a_rank_and_returns(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(3, "--rate", "2mbit")
    commands, _ = start_training(hosts, 3, width=1024)
    first = [read_steps(hosts.get_disk(1), rank)[-1] for rank in (2, 3)]
    os.kill(first[1].process, signal.SIGKILL)
    for rank, step in zip((2, 3), first, strict=True):
        wait_until(lambda: read_steps(hosts.get_disk(1), rank)[-3].process != step.process)  # noqa: B023
    back_s = next(each.time_s for each in read_steps(hosts.get_disk(1), 3) if each.process != first[1].process)
    finish(hosts, commands)
    (loss,) = read_losses(hosts)
    assert loss < 0.6
    for rank in (0, 1, 4, 5):
        steps = [each for each in read_steps(hosts.get_disk(rank // 2), rank) if first[1].time_s <= each.time_s]
        assert len({each.process for each in steps}) == 1
        assert sum(each.time_s < back_s and each.living == 1 for each in steps) > 5
        gaps = [later.time_s - earlier.time_s for earlier, later in pairwise(steps) if earlier.time_s < back_s]
        print(f"rank {rank}: steps of {median(gaps):.2f} s, the longest {max(gaps):.2f} s")
    print(f"back after {back_s - first[1].time_s:.1f} s")


def test_a_host_joins_with_all_its_ranks(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(3)
    commands, script = start_training(hosts, 2, max_nodes=3, replicas=0, topology="complete")
    address = f"{hosts.get_address(0)}:{OWN_PORT}"
    commands.append(hosts.start(2, [*DECENTRAL, "supervise", "--join", address, *script], VARIABLES))
    commands[-1].wait_for("node 2 of at most 3 joins the job")
    wait_until(lambda: all(len(read_steps(hosts.get_disk(2), rank)) > 3 for rank in (4, 5)))
    finish(hosts, commands)
    assert len(read_losses(hosts)) == 1


def test_hosts_with_unequal_numbers_of_ranks_are_refused(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(2)
    hosts.write("train.py", 'import decentral\ndecentral.init(ranks_per_node="host")')
    for command in start_torchrun(hosts, [2, 1], "train.py"):
        assert command.wait(PATIENCE_S)
        assert "found nodes of 2 ranks on host0, and of 1 on host1; all nodes need the same number" in command.output


def test_an_experiment_trains_and_resumes_on_hosts_with_disks_of_their_own(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(2)
    job = {
        "nodes": 2,
        "ranks_per_node": "host",
        "rounds": 100,
        "evaluate_every": 50,
        "data": "digits",
        "model": "mlp",
        "topology": "auto",
    }
    hosts.write("job.yaml", json.dumps(job | {"algorithm": "streaming", "checkpoint": {"every": 50}}))
    train = "-m", "decentral", "train", "job.yaml"
    finish(hosts, start_torchrun(hosts, [2, 2], *train, "--out", "run"))
    finish(hosts, start_torchrun(hosts, [2, 2], *train, "--resume", "run", "-s", "rounds=200"))
    for host in range(2):
        last = json.loads((hosts.get_disk(host) / "run" / "metrics.jsonl").read_text().splitlines()[-1])
        assert (last["round"], len(last["bytes_sent"])) == (200, 2)
        assert last["accuracy"] > 0.9


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.usefixtures("imported_trainers")
def test_a_language_model_learns_resumes_and_loads(loop: str, create_hosts: CreateHosts, tmp_path: Path) -> None:
    save_small_gpt2(tmp_path)
    fine_tune_and_resume(create_hosts(2, "--rate", "1gbit"), loop, str(tmp_path))


def test_speedup_compares_two_hosts_of_two_ranks_with_ddp_on_four(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(2, "--rate", "20mbit")
    job = {"nodes": 2, "ranks_per_node": "host", "rounds": 60, "data": "digits", "model": "mlp", "target": 0.8}
    job |= {"topology": "complete", "algorithm": {"name": "dsgd", "every": 4}, "seeds": [0]}
    hosts.write("job.yaml", json.dumps(job | {"baselines": [{"algorithm": "ddp"}, ONE_NODE]}))
    finish(hosts, start_torchrun(hosts, [2, 2], "-m", "decentral", "speedup", "job.yaml", "--out", "run"))
    methods = json.loads((hosts.get_disk(0) / "run" / "comparison.json").read_text())["methods"]
    gossip, ddp, alone = (method["per_seed"][0] for method in methods)
    assert all(each["seconds_to_target"] for each in (gossip, ddp, alone))
    assert alone["bytes_to_target"] == 0 < gossip["bytes_to_target"] < ddp["bytes_to_target"]
