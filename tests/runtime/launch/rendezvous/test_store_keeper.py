"""The store of a large job runs in a process of its own, which never outlives rank 0."""

import os
import socket
import subprocess
import sys
from pathlib import Path
from shutil import which
from time import monotonic, sleep

import pytest

from decentral.runtime.launch.rendezvous.stores import StoreAddress, start_keeper
from decentral.runtime.transport.tcp.addresses import LOOPBACK
from tests.support.ports import find_port

SCRIPT = """
import os, signal, sys, time, torch, torch.distributed as dist, decentral
from decentral.runtime.launch.rendezvous import store_rendezvous

store_rendezvous.MAX_RANKS_WITHOUT_KEEPER = 1
for _ in range(2):
    decentral.init()
    children = [child for task in os.listdir("/proc/self/task") for child in open(f"/proc/self/task/{task}/children")]
    assert len(children) == (decentral.rank() == 0), children
    dist.all_reduce(total := torch.ones(1))
    assert total == 2
    if sys.argv[1] == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    decentral.shutdown()
    if sys.argv[1] == "mpirun":
        break
    time.sleep(1)
"""


def is_port_free(host: str, port: int) -> bool:
    try:
        socket.create_server((host, port)).close()
    except OSError:
        return False
    return True


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize(("end", "code"), [("in peace", 0), ("killed", -9)])
def test_the_port_is_free_after_a_job_that_was_started_by_hand(end: str, code: int) -> None:
    port = int(find_port())
    job = os.environ | {"WORLD_SIZE": "2", "MASTER_ADDR": LOOPBACK, "MASTER_PORT": str(port)}
    ranks = [subprocess.Popen([sys.executable, "-c", SCRIPT, end], env=job | {"RANK": rank}) for rank in "01"]
    assert [rank.wait(120) for rank in ranks] == [code] * 2
    deadline = monotonic() + 30
    while not is_port_free(LOOPBACK, port):
        assert monotonic() < deadline
        sleep(0.1)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.skipif(which("mpirun") is None, reason="needs mpirun")
def test_ranks_of_mpirun_meet_there(tmp_path: Path) -> None:
    (script := tmp_path / "script.py").write_text(SCRIPT)
    as_root = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    command = ["mpirun", "--oversubscribe", "-n", "2", sys.executable, str(script), "mpirun"]
    assert subprocess.run(command, env=os.environ | as_root, timeout=120, check=False).returncode == 0


def test_a_port_that_is_taken_is_left_to_torch() -> None:
    with socket.create_server((LOOPBACK, 0)) as taken:
        assert start_keeper(StoreAddress(LOOPBACK, LOOPBACK), taken.getsockname()[1]) is None
