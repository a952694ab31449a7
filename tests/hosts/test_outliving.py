"""A job outlives its processes: hosts reboot, hang and are preempted, and each runs one unchanged command."""

import json
import signal

import pytest

from tests.hosts.accidents import Job
from tests.hosts.hosts import DECENTRAL, PORT
from tests.hosts.jobs import CreateHosts, wait_until

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(600)]


def ask(job: Job, verb: str, host: int) -> dict[str, object]:
    command = job.hosts.start(
        host, [*DECENTRAL, verb, f"{job.hosts.get_address(host)}:{PORT}", "--json"], job.variables
    )
    assert command.wait(240) == 0, command.output
    answer: dict[str, object] = json.loads(command.output[command.output.index("{") :])
    return answer


def test_the_step_never_falls_when_each_host_reboots_and_stop_saves_the_model(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(2)
    job = Job(hosts, EPOCHS=1, STEPS=10**5).start_all()
    for host in range(2):
        wait_until(lambda: [*hosts.get_disk(host).glob(".decentral/*.json")])  # noqa: B023
        assert all("common" not in file.read_text() for file in hosts.get_disk(host).glob(".decentral/*"))
        before = job.read(1 - host, "steps")[-1]["step"]
        hosts.power_off(host)
        hosts.plug(host)
        (hosts.get_disk(host) / "steps.jsonl").unlink()
        job.start(host)
        job.train_on(range(2), 8)
        assert job.read(host, "steps")[0]["step"] >= before
    assert ask(job, "stop", 1)["last_seen_step"]
    job.finish(range(2))
    assert not any((hosts.get_disk(host) / ".decentral").exists() for host in range(2))


@pytest.mark.parametrize("resumes_by", ["state", "start"])
def test_a_newer_checkpoint_wins_when_its_host_comes_late(resumes_by: str, create_hosts: CreateHosts) -> None:
    hosts = create_hosts(2)
    job = Job(hosts, EPOCHS=10, STEPS=300, STEP_S=1, MAX_NODES=3)
    hosts.write("hurry", "")
    job.start_all()
    wait_until((hosts.get_disk(1) / "epoch-1.pt").exists)
    for host in range(2):
        hosts.kill(host)
    hosts.erase(0)
    for name in ("steps.jsonl", "hurry"):
        (hosts.get_disk(1) / name).unlink()
    job = Job(hosts, EPOCHS=10, STEPS=300, STEP_S=1, MAX_NODES=3, RESUMES_BY=resumes_by)
    environment = job.variables | {"DECENTRAL_PORT": str(PORT)}
    job.commands[0] = hosts.start(0, [*DECENTRAL, "supervise", "--nproc", "1", "train.py"], environment)
    job.train_on([0], 1)
    joining = [*DECENTRAL, "supervise", "--join", f"{hosts.get_address(0)}:{PORT}", "train.py"]
    job.commands[1] = hosts.start(1, joining, job.variables)
    job.train_on([1], 1)
    assert job.read(1, "steps")[0]["step"] >= 599
    wait_until(lambda: job.read(0, "steps")[-1]["step"] >= 599)


def test_the_living_ranks_make_each_periodic_call_once_while_a_host_reboots(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(3)
    job = Job(hosts, EPOCHS=60, STEPS=30, ONE_LOOP=1).start_all()
    wait_until((hosts.get_disk(0) / "epoch-0.pt").exists)
    hosts.power_off(0)
    hosts.plug(0)
    job.start(0, through=1)
    job.train_on(range(3), 8)
    hosts.write("hurry", "")
    job.finish(range(3))
    returned, *others = ([row["epoch"] for row in job.read(host, "epochs")] for host in range(3))
    assert others == [[*range(-1, 60)]] * 2
    assert returned == sorted(set(returned))


def test_a_host_that_hangs_holds_up_nobody_and_is_started_again(create_hosts: CreateHosts) -> None:
    job = Job(create_hosts(3), EPOCHS=40, STEPS=30, TIMEOUT_S=20).start_all()
    job.harm(2, "hang")
    job.train_on(range(2), 60)
    job.commands[2].wait_for("has made no progress for 20 s after .*; restarting it")
    job.train_on(range(3), 40)
    ask(job, "stop", 0)
    job.finish(range(3))


@pytest.mark.parametrize("harm", ["SIGTERM", "SIGHUP", "exception", "exit"])
def test_independent_hosts_go_on_without_the_first(create_hosts: CreateHosts, harm: str) -> None:
    job = Job(create_hosts(3), EPOCHS=40, STEPS=30, INDEPENDENT=1).start_all()
    if harm.startswith("SIG"):
        job.commands[0].process.send_signal(signal.Signals[harm])
    else:
        job.harm(0, harm)
    if harm == "exception":
        job.commands[0].wait_for("node 0 rejoined")
    else:
        assert job.commands[0].wait() != 0
    job.train_on((1, 2), 60)
    ask(job, "stop", 1)
    assert [job.commands[node].wait() for node in (1, 2)] == [0, 0]
    assert len(job.list_savers()) == 1


def test_an_error_of_all_independent_hosts_ends_the_job(create_hosts: CreateHosts) -> None:
    job = Job(create_hosts(2), EPOCHS=1000, INDEPENDENT=1).start_all()
    for host in range(2):
        job.harm(host, "exception")
    assert [command.wait() for command in job.commands.values()] == [1, 1]


def test_a_host_that_was_cut_off_goes_back_to_the_step_of_the_job(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(3)
    job = Job(hosts, EPOCHS=1, STEPS=10**5, STEP_S=0.2).start_all()
    hosts.unplug(2)
    job.commands[2].wait_for("node 1 was evicted")
    (hosts.get_disk(2) / "hurry").touch()
    job.train_on([2], 1000)
    (hosts.get_disk(2) / "hurry").unlink()
    hosts.plug(2)
    wait_until(lambda: job.read(2, "steps")[-1]["step"] < 1000)
    job.train_on(range(3), 30)
    assert job.read(0, "steps")[-1]["step"] < 1000
