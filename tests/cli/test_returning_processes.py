"""Real processes that come to a running job: by `decentral join`, and under each launcher."""

import shutil
import subprocess
import sys
from ipaddress import ip_address
from pathlib import Path

import pytest

from decentral.runtime.transport.secret import find_secret
from tests.cli.paced_jobs import DECENTRAL, TRAIN, Jobs, list_family
from tests.cli.paced_jobs import jobs as jobs
from tests.support.forking.process_tree import list_alive
from tests.support.job_secrets import OTHER_SECRET, SECRET
from tests.support.ports import find_port

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]

TORCHRUN = (sys.executable, "-m", "torch.distributed.run")


def list_listening(pids: list[int]) -> set[str]:
    if shutil.which("ss") is None:
        pytest.skip("needs ss")
    lines = subprocess.run(["ss", "-ltnpH"], capture_output=True, text=True, check=True).stdout.splitlines()
    return {line.split()[3].rpartition(":")[0] for line in lines if any(f"pid={pid}," in line for pid in pids)}


def test_a_killed_rank_comes_back_while_the_others_train(jobs: Jobs) -> None:
    train = jobs.start(sys.executable, *TRAIN, "-s", "transport.restarts=1")
    others = [jobs.find(0), jobs.find(2)]
    jobs.kill(1)
    jobs.find(1)
    assert list_alive(others) == others
    jobs.finish(train)
    assert jobs.log.count("; restarting it") == 1


@pytest.mark.long
def test_a_new_node_and_a_failed_one_join_and_nobody_else(jobs: Jobs) -> None:
    train = jobs.start(sys.executable, *TRAIN, "-s", "transport.vacant=[2]")
    jobs.find(1)
    new = jobs.start(*DECENTRAL, "join", "run")
    assert jobs.start(*DECENTRAL, "join", "run", DECENTRAL_SECRET=OTHER_SECRET).wait() == 2
    jobs.wait_until(lambda: "rejected a process that does not have the job's secret" in jobs.log)
    jobs.find(2)
    jobs.kill(0)
    jobs.wait_until(lambda: "it can rejoin with `decentral join run`" in jobs.log)
    back = jobs.start(*DECENTRAL, "join", "run", "--node", "0")
    jobs.find(0)
    known = len(jobs.read_evaluations())
    secret, pids = find_secret(), [pid for process in (train, new, back) for pid in list_family(process.pid)]
    assert list_listening(pids) == {"127.0.0.1"}
    seen = [path.read_bytes() for path in (jobs.run / "job.json", *(Path(f"/proc/{pid}/cmdline") for pid in pids))]
    # Until nodes 0 and 2 are linked, the loss of node 1 would part them, and each would record for itself.
    jobs.wait_until(lambda: any(None not in row["node_accuracy"] for row in jobs.read_evaluations()[known:]))
    jobs.kill(1)  # now `train` has no rank of its own
    assert jobs.finish(train, new, back, absent=1)[0][2] is None
    seen += [path.read_bytes() for path in jobs.folder.rglob("*") if path.is_file()]
    assert not any(secret in content for content in seen)


@pytest.mark.long
def test_a_job_without_survive_listens_on_loopback_alone(jobs: Jobs) -> None:
    train = jobs.start(sys.executable, *TRAIN, "-s", "transport=gloo")
    jobs.find(0)
    assert {ip_address(address).is_loopback for address in list_listening(list_family(train.pid))} == {True}
    jobs.finish(train)


@pytest.mark.long
def test_under_torchrun_one_rank_of_a_resumed_run_is_started_again(jobs: Jobs) -> None:
    often = ("-s", "checkpoint={every: 4, keep: 1}")
    assert jobs.start(*DECENTRAL, "simulate", *TRAIN[3:], *often, "-s", "rounds=4").wait() == 0, jobs.log
    options = ("--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=3", "--max-restarts=1")
    torchrun = jobs.start(*TORCHRUN, *options, *TRAIN, "--continue", "-s", "checkpoint={every: 20, keep: 1}")
    others = [jobs.find(1), jobs.find(2)]
    jobs.kill(0)
    jobs.find(0)
    assert list_alive(others) == others
    jobs.kill(0)  # once too often
    jobs.finish(torchrun, absent=0)
    assert jobs.log.count("; restarting it") == 1
    assert len((jobs.run / "resumed.jsonl").read_text().splitlines()) == 1


@pytest.mark.long
@pytest.mark.unforked
def test_a_whole_torchrun_with_a_fixed_number_comes_back(jobs: Jobs) -> None:
    options = ("--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={find_port()}")
    commands = [(*TORCHRUN, *options, f"--node-rank={n}", f"--nproc-per-node={2 - n}", *TRAIN) for n in range(2)]
    first, _ = (jobs.start(*command) for command in commands)
    others = [jobs.find(0), jobs.find(1)]
    jobs.kill(2, ancestor=2)
    second = jobs.start(*commands[1])
    jobs.find(2)
    assert list_alive(others) == others
    jobs.finish(first, second)


@pytest.mark.parametrize("ulfm", [False, pytest.param(True, marks=pytest.mark.unforked)])
@pytest.mark.long
def test_under_mpirun_a_node_comes_back(jobs: Jobs, ulfm: bool) -> None:
    path = shutil.which("mpirun", path=Path(sys.executable).parent) or pytest.skip("needs Open MPI")
    options = ("-n", "3", "--bind-to", "none", *(("--with-ft", "ulfm") if ulfm else ()))
    processes = [jobs.start(path, *options, sys.executable, *TRAIN, "-s", "transport.restarts=1")]
    others = [jobs.find(0), jobs.find(2)]
    jobs.kill(1, ancestor=int(ulfm))
    if ulfm:
        processes.append(jobs.start(*DECENTRAL, "join", "run"))
    jobs.find(1)
    assert list_alive(others) == others
    jobs.finish(*processes)


@pytest.mark.long
def test_a_rank_by_hand_comes_back_and_ranks_outlive_the_store(jobs: Jobs) -> None:
    where = {"WORLD_SIZE": "3", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": find_port(), "DECENTRAL_SECRET": SECRET}
    command = (sys.executable, *TRAIN, "-s", "transport.name=gloo")
    first, second, third = (jobs.start(*command, RANK=str(rank), **where) for rank in range(3))
    jobs.kill(2)
    assert third.wait() == 4
    assert jobs.start(*command, RANK="2", **{**where, "DECENTRAL_SECRET": ""}).wait() == 2
    third = jobs.start(*command, RANK="2", **where)
    jobs.find(2)
    assert list_listening(list_family(first.pid)) == {"127.0.0.1"}
    jobs.kill(0, ancestor=1)
    (jobs.folder / "hurry").touch()
    assert [second.wait(), third.wait()] == [0, 0], jobs.log
    assert sorted(path.stem for path in (jobs.run / "models").iterdir()) == ["node-1", "node-2"]
