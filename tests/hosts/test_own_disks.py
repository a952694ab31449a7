"""Hosts without a shared disk lose nothing: checkpoints, records and models are on each, and runs resume from any."""

import json
import os
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from time import monotonic, sleep
from typing import Any

import pytest

from tests.cli.conftest import Command as RunCommand
from tests.cli.conftest import decentral as decentral
from tests.experiment.report.conftest import blank_curves as blank_curves
from tests.hosts.hosts import DECENTRAL, PORT, Command, Hosts

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.usefixtures("blank_curves")]

FILE = """\
nodes: 3
rounds: 60
evaluate_every: 20
diagnostics: []
data: digits
model: linear
optimizer: {lr: 0.1, momentum: 0.5}
algorithm: dsgd
topology: ring
transport: {survive: true, patience_s: 10}
"""
TRAIN = (*DECENTRAL, "train", "e.yaml")
ENDLESS = ("-s", "rounds=1000000", "-s", "evaluate_every=1000000")


@pytest.fixture
def hosts(create_hosts: Callable[[int], Hosts]) -> Hosts:
    (made := create_hosts(3)).write("e.yaml", FILE)
    return made


def options(*settings: str) -> list[str]:
    return [word for setting in settings for word in ("-s", setting)]


def finish(commands: Sequence[Command], code: int = 0) -> None:
    assert [command.wait(150) for command in commands] == [code] * len(commands)
    assert not any("Traceback" in command.output for command in commands)


def wait_until(commands: Sequence[Command], holds: Callable[[], object]) -> None:
    deadline = monotonic() + 150
    while not holds():
        assert monotonic() < deadline
        assert any(command.process.poll() is None for command in commands)
        sleep(0.05)


def get_run(hosts: Hosts, host: int) -> Path:
    return hosts.get_disk(host) / "run"


def read_rows(hosts: Hosts, host: int) -> list[dict[str, Any]]:
    path = get_run(hosts, host) / "metrics.jsonl"
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []


def list_checkpoints(hosts: Hosts, host: int) -> list[int]:
    return sorted(int(path.parent.name[6:]) for path in get_run(hosts, host).glob("checkpoints/*/manifest.json"))


def find_rank(hosts: Hosts, host: int) -> int:
    """The process of a host that a supervisor has started."""
    processes = hosts.list_processes(host)
    return next(pid for pid in processes if b"DECENTRAL_STARTED_BY=" in Path(f"/proc/{pid}/environ").read_bytes())


def assert_whole(hosts: Hosts, which: Sequence[int], rounds: Sequence[int], decentral: RunCommand) -> None:
    """Each of some hosts has the same whole record and merged model, which the commands open."""
    for host in which:
        run = get_run(hosts, host)
        assert [row["round"] for row in read_rows(hosts, host)] == [*rounds]
        for name in ("metrics.jsonl", "average.safetensors"):
            assert (run / name).read_bytes() == (get_run(hosts, which[0]) / name).read_bytes()
        (method,) = json.loads(decentral("report", str(run), "--json").out)["methods"]
        assert method["final_accuracy"] == read_rows(hosts, host)[-1]["accuracy"] > 0.8
        exported = decentral("export", str(run), "-o", str(run / "model.safetensors"), "--force", "--json")
        assert json.loads(exported.out)["round"] == str(rounds[-1])


@pytest.mark.parametrize("survive", [True, False])
def test_a_job_resumes_to_the_same_bits_on_hosts_in_another_order(
    hosts: Hosts, decentral: RunCommand, tmp_path: Path, survive: bool
) -> None:
    """A rank's files and the manifest may be on another host's disk."""
    settings = options("checkpoint={every: 10, keep: 2}", f"transport.survive={survive}")
    finish(hosts.start_ranks([*TRAIN, *settings, "-s", "rounds=40", "--out", "run"]))
    for host in range(3):
        assert len([*get_run(hosts, host).glob("checkpoints/*")]) == 2
        assert list_checkpoints(hosts, host) == [30, 40]
    refused = decentral("export", str(get_run(hosts, 1)), "--from", "round-40")
    assert "lacks node-0.* (written on host0), node-2.* (written on host2); copy them" in refused.line
    # As if the job had been killed when only one host had the manifest, and not the one that now has rank 0.
    for host in (1, 2):
        (get_run(hosts, host) / "checkpoints" / "round-00000040" / "manifest.json").unlink()
    commands = hosts.start_ranks([*TRAIN, *settings, "--out", "run", "--continue"], order=(2, 0, 1))
    finish(commands)
    assert "the run resumes from round 40" in commands[0].output
    assert_whole(hosts, range(3), range(0, 61, 20), decentral)
    assert decentral("simulate", str(hosts.get_disk(0) / "e.yaml"), "--out", str(tmp_path / "whole")).code == 0
    for node, host in enumerate((2, 0, 1)):
        (model,) = get_run(hosts, host).glob("models/*")
        assert model.read_bytes() == (tmp_path / "whole" / "models" / f"node-{node}.safetensors").read_bytes()


@pytest.mark.parametrize(("survive", "again"), [(True, "--out run --continue"), (False, "--resume run")])
def test_a_job_resumes_without_the_disk_of_the_first_host(
    hosts: Hosts, decentral: RunCommand, survive: bool, again: str
) -> None:
    settings = options("checkpoint.every=20", f"transport.survive={survive}")
    finish(hosts.start_ranks([*TRAIN, *settings, "-s", "rounds=40", "--out", "run"]))
    before = read_rows(hosts, 0)
    hosts.erase(0)
    hosts.write("e.yaml", FILE)
    commands = hosts.start_ranks([*TRAIN, *settings, *again.split()])
    finish(commands)
    assert "no host of the job has node-0.* (written on host0) of round-40" in commands[0].output
    assert_whole(hosts, range(3), range(0, 61, 20), decentral)
    assert read_rows(hosts, 0)[:3] == before


def test_a_new_run_keeps_nothing_of_the_one_before_on_any_host(hosts: Hosts) -> None:
    stale = get_run(hosts, 1) / "checkpoints" / "round-00000900"
    stale.mkdir(parents=True)
    finish(hosts.start_ranks([*TRAIN, "-s", "transport.survive=false", "--out", "run"]))
    assert not stale.exists()
    assert (hosts.get_disk(1) / "run.attempt-1" / "checkpoints" / stale.name).exists()


@pytest.mark.parametrize("restarts", [0, 1])
def test_the_others_have_the_whole_record_if_rank_0_is_killed(
    hosts: Hosts, decentral: RunCommand, restarts: int
) -> None:
    settings = options("rounds=150", "evaluate_every=50", "checkpoint.every=15", "least_gradient_s=0.2")
    commands = hosts.start_ranks([*TRAIN, *settings, "-s", f"transport.restarts={restarts}", "--out", "run"])
    wait_until(commands, lambda: list_checkpoints(hosts, 0))
    os.kill(find_rank(hosts, 0), signal.SIGKILL)
    finish(commands)
    whole = range(1 - restarts, 3)
    assert_whole(hosts, whole, range(0, 151, 50), decentral)
    assert {list_checkpoints(hosts, host)[-1] for host in whole} == {150}
    if not restarts:
        line = r"this record is partial: its evaluations end with round \d+; a node on host[12] finished training"
        commands[0].wait_for(line)
        assert "recorded in" not in commands[0].output
        (method,) = json.loads((get_run(hosts, 0) / "comparison.json").read_text())["methods"]
        assert method["final_accuracy"] is None
        assert "partial" in decentral("report", str(get_run(hosts, 0))).out


@pytest.mark.parametrize("algorithm", ["gradient-tracking", "ad-psgd"])
def test_signals_make_checkpoints_and_sigterm_ends_only_the_hosts_that_get_it(hosts: Hosts, algorithm: str) -> None:
    """Slurm sends SIGUSR1 to every process."""
    command = [*TRAIN, *ENDLESS, *options(f"algorithm={algorithm}", "least_gradient_s=0.05"), "--out", "run"]
    commands = hosts.start_ranks(command)
    wait_until(commands, lambda: all(read_rows(hosts, host) for host in range(3)))
    for pid in hosts.list_processes(1):
        os.kill(pid, signal.SIGUSR1)
    wait_until(commands, lambda: all(list_checkpoints(hosts, host) for host in range(3)))
    sleep(1)
    commands[2].process.terminate()
    finish(commands[2:], 143)
    last = list_checkpoints(hosts, 2)[-1]
    assert "node 2 was evicted" in "".join(command.output for command in commands)
    sleep(2)
    assert [command.process.poll() for command in commands[:2]] == [None, None]
    for each in commands[:2]:
        each.process.terminate()
    finish(commands[:2], 143)
    assert list_checkpoints(hosts, 0) == list_checkpoints(hosts, 1)
    assert list_checkpoints(hosts, 0)[-2] == last
    manifests = sorted(get_run(hosts, 0).glob("checkpoints/*/manifest.json"))[-2:]
    assert [len(json.loads(path.read_text())["manifest"]["files"]) for path in manifests] == [7, 5]


def test_checkpoints_by_time_go_on_without_rank_0(hosts: Hosts) -> None:
    settings = options("checkpoint.interval_s=0.5", "least_gradient_s=0.05")
    commands = hosts.start_ranks([*TRAIN, *ENDLESS, *settings, "--out", "run"])
    wait_until(commands, lambda: list_checkpoints(hosts, 0))
    os.kill(find_rank(hosts, 0), signal.SIGKILL)
    wait_until(
        commands,
        lambda: all(min(list_checkpoints(hosts, host), default=0) > list_checkpoints(hosts, 0)[-1] for host in (1, 2)),
    )


def test_torchrun_does_not_succeed_if_no_node_has_finished(create_hosts: Callable[[int], Hosts]) -> None:
    (hosts := create_hosts(2)).write("e.yaml", FILE)
    torchrun = (sys.executable, "-m", "torch.distributed.run", "--nnodes=2", f"--master-addr={hosts.get_address(0)}")
    train = (
        f"--master-port={PORT}",
        *TRAIN[1:],
        *ENDLESS,
        *options("nodes=2", "least_gradient_s=0.05"),
        "--out",
        "run",
    )
    _, second = (hosts.start(host, [*torchrun, f"--node-rank={host}", *train]) for host in range(2))
    wait_until([second], lambda: read_rows(hosts, 1))
    hosts.kill(0)
    second.wait_for("node 0 was evicted")
    os.kill(find_rank(hosts, 1), signal.SIGKILL)
    assert second.wait() != 0
    assert "the others continued" not in second.output
