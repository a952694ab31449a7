"""One host's accident is not the job's: a script on hosts with disks of their own, each under `decentral supervise`."""

import json
import shutil
import signal
import sys
from collections.abc import Iterator
from math import cos, pi
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.hosts.accidents import SCRIPT, Job
from tests.hosts.bad_steps import train_with_bad_step
from tests.hosts.hosts import DECENTRAL, PORT, Hosts
from tests.hosts.jobs import PATIENCE_S, CreateHosts, wait_until
from tests.support.job_secrets import OTHER_SECRET

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(600)]


def test_after_a_bad_step_the_loss_is_that_of_an_undisturbed_job(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(4)
    undisturbed = train_with_bad_step(hosts, "nothing")
    for kind in ("spike", "weights"):
        assert train_with_bad_step(hosts, kind) < 1.1 * undisturbed, kind


@pytest.mark.parametrize(
    ("kind", "victim", "code", "why"),
    [
        ("Ctrl-C", 0, 130, "it was interrupted"),
        ("full disk", 2, 4, "it has a full disk"),
        ("memory", 0, 4, "it is out of memory"),
    ],
)
def test_the_others_go_on_without_a_host_in_trouble(
    create_hosts: CreateHosts, kind: str, victim: int, code: int, why: str
) -> None:
    job = Job(create_hosts(3)).start_all()
    job.harm(victim, kind)
    others = {0, 1, 2} - {victim}
    assert job.finish(others)["accuracy"] > 0.8
    assert job.commands[victim].wait() == code
    for node in others:
        output = job.commands[node].output
        assert output.count(why) == output.count(f"the average covers 2 of 3 nodes, without node {victim}") == 1


def test_a_job_whose_disks_are_all_full_fails(create_hosts: CreateHosts) -> None:
    job = Job(create_hosts(2)).start_all()
    for host in range(2):
        job.harm(host, "full disk")
    for command in job.commands.values():
        assert command.wait() == 4
        assert "has a full disk" in command.output


def test_each_host_says_whose_exception_has_ended_the_job(create_hosts: CreateHosts) -> None:
    job = Job(create_hosts(3)).start_all()
    job.harm(2, "exception")
    assert [command.wait() for command in job.commands.values()] == [1] * 3
    assert [command.output.count("Traceback") for command in job.commands.values()] == [0, 0, 1]
    for node in (0, 1):
        assert job.commands[node].output.count("node 2 failed: ValueError: the script's own") == 1


def test_a_host_that_wakes_after_the_end_does_not_pass_for_the_job(create_hosts: CreateHosts) -> None:
    job = Job(hosts := create_hosts(3), EPOCHS=2).start_all()
    hosts.unplug(0)
    job.signal_all(0, signal.SIGSTOP)
    job.finish([1, 2])
    job.signal_all(0, signal.SIGCONT)  # unplugged, or it might yet read that it is left out, and only try to return
    assert job.commands[0].wait(PATIENCE_S) == 4
    assert (
        "the average covers 1 of 3 nodes, without nodes 1, 2; the missing nodes may still be training"
        in job.commands[0].output
    )
    assert "node 0 finished with 1 of 3 nodes, so its model is not the job's" in job.commands[0].output
    assert job.list_savers() == [1]
    assert (hosts.get_disk(0) / "decentral-minority.safetensors").exists()


def test_no_host_reports_success_if_the_one_that_is_left_to_save_loses_power(create_hosts: CreateHosts) -> None:
    job = Job(hosts := create_hosts(3), EPOCHS=1, SAVES_LATE=1).start_all()
    wait_until(lambda: all(job.read(host, "unwrapped") for host in range(3)))
    hosts.power_off(0)
    for node in (1, 2):
        assert job.commands[node].wait(PATIENCE_S) == 4
        assert "node 0 failed, and was the only node left to save the model" in job.commands[node].output


def test_the_last_host_is_the_job_if_the_others_have_left(create_hosts: CreateHosts) -> None:
    job = Job(create_hosts(3), EPOCHS=2).start_all()
    job.harm(0, "Ctrl-C")
    job.harm(1, "Ctrl-C")
    job.finish([2])


def test_a_changed_script_is_refused_at_the_start_and_all_hosts_learn_why(create_hosts: CreateHosts) -> None:
    job = Job(create_hosts(3))
    for node in range(3):
        job.start(node, **{"TANH": "1"} if node == 2 else {})
    for command in job.commands.values():
        assert command.wait(PATIENCE_S) == 2
        assert "node 2 was rejected: layer '1' is Tanh(), where node 0 has ReLU()" in command.output


def test_no_rank_of_another_script_takes_a_place_unless_it_is_allowed(create_hosts: CreateHosts) -> None:
    job = Job(hosts := create_hosts(4), size=3, EPOCHS=100).start_all()
    hosts.kill(1)
    edited = SCRIPT.replace("torch.randn(32, 32)", "torch.randn(16, 32)")
    (hosts.get_disk(3) / "train.py").write_text(edited)
    assert job.start(1, host=3).wait(PATIENCE_S) == 2
    for command in job.commands.values():
        command.wait_for("node 1 was rejected: .*script's digest is")
    assert job.read(3, "steps") == []
    job.start(1, host=3, DECENTRAL_ALLOW_CHANGES="1")
    job.train_on([3], 5)
    for command in job.commands.values():
        command.wait_for("node 1 differs: the script's digest is")


@pytest.fixture(scope="module")
def killed_job(machine: None) -> Iterator[Job]:
    """Three hosts that were killed after two of four epochs; only their disks are left."""
    with TemporaryDirectory() as folder:
        with Hosts(3, Path(folder)) as hosts:
            job = Job(hosts, EPOCHS=4, STEPS=25).start_all()
            wait_until(lambda: all(len(job.read(host, "epochs")) >= 2 for host in range(3)))
        yield job


@pytest.mark.parametrize("epochs", [(1, 1, 0), (None, 1, 1), (1, 1), (0, 1, None, None)], ids=str)
def test_a_job_resumes_from_the_newest_checkpoint(
    killed_job: Job, create_hosts: CreateHosts, epochs: tuple[int | None, ...]
) -> None:
    hosts, accuracy = create_hosts(4), killed_job.read(0, "epochs")[1]["accuracy"]
    for host in range(3):
        shutil.copytree(killed_job.hosts.get_disk(host), hosts.get_disk(host), dirs_exist_ok=True)
    for host, epoch in enumerate(epochs):
        disk = hosts.get_disk(host)
        for name in ("steps.jsonl", "epochs.jsonl", "checkpoint.pt"):
            (disk / name).unlink(missing_ok=True)
        if epoch is not None:
            shutil.copy(disk / f"epoch-{epoch}.pt", disk / "checkpoint.pt")
    job = Job(hosts, size=len(epochs), EPOCHS=4, STEPS=25).start_all()
    job.finish(range(len(epochs)))
    for host in range(len(epochs)):
        first = job.read(host, "steps")[0]
        assert 50 <= first["step"] < 54
        assert first["rate"] == pytest.approx(0.04 * (1 + cos(pi * first["step"] / 100)))
        assert job.read(host, "epochs")[0]["accuracy"] > accuracy - 0.01
        assert job.commands[host].output.count("and starts at step 50") == sum(epoch != 1 for epoch in epochs)


def test_any_member_tells_the_status(create_hosts: CreateHosts) -> None:
    job = Job(hosts := create_hosts(4), size=3, EPOCHS=100).start_all()
    words = [*DECENTRAL, "status", f"{hosts.get_address(1)}:{PORT}"]
    watch = hosts.start(3, [*words, "--watch", "--json"], job.variables)
    watch.wait_for('"pass_s": [0-9]')
    hosts.power_off(0)
    nodes = json.loads(watch.wait_for(r'.*"silent".*"lost_neighbors": \[0\].*"lost_neighbors": \[0\].*\n')[0])["nodes"]
    assert [(node["host"], node["state"] == "silent") for node in nodes] == [(f"host{i}", i == 0) for i in range(3)]
    assert [node["neighbors"] for node in nodes[1:]] == [[2], [1]]
    table = hosts.start(3, words, job.variables)
    assert table.wait() == 0
    sys.stdout.write(table.output)
    assert [line.split()[:2] for line in table.output.splitlines() if "host" in line] == [
        [str(i), f"host{i}"] for i in range(3)
    ]
    stranger = hosts.start(3, words, {"DECENTRAL_SECRET": OTHER_SECRET})
    assert (stranger.wait(), stranger.output.count("\n")) == (2, 1)
    assert "a different secret than the job" in stranger.output
    for host in (1, 2):
        hosts.kill(host)
    assert watch.wait() == 0
