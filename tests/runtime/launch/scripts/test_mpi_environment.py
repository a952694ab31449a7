"""Ranks that mpirun started by ssh lacked LD_LIBRARY_PATH, NCCL's settings and all else that the script had."""

import os
import stat
from pathlib import Path

import pytest

from tests.runtime.launch.scripts.rendering import HERE, rendered, run, script_of

SSH = """#!/bin/sh
# Stands in for ssh: runs the command on this machine, in the environment of a fresh login.
while [ "$1" != 127.0.0.2 ]; do shift; done
shift
exec env -i PATH="$PATH" HOME="$HOME" HOSTNAME=second sh -c "$*"
"""


@pytest.mark.processes
@pytest.mark.skipif(not (HERE / "mpirun").exists(), reason="no mpirun beside this Python")
@pytest.mark.parametrize("launcher", ["mpirun", "kubernetes-mpi"])
def test_a_rank_on_another_host_has_the_scripts_variables_and_stays_on_its_host(launcher: str, tmp_path: Path) -> None:
    setup = "export OF_SETUP='a b;c=$d' CUDA_VISIBLE_DEVICES=2,3"
    result = rendered(tmp_path, launcher, nodes=1, ranks_per_host=1, setup=setup, as_root=os.geteuid() == 0)
    programs = {
        "job.sh": script_of(launcher, result).replace("/etc/mpi/hostfile", "'job mpirun.hostfile'"),
        "job mpirun.hostfile": "127.0.0.2 slots=1\n",
        "remote": SSH,
        "decentral": "#!/bin/sh\nenv\n",
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(stat.S_IRWXU)
    of_job = {"NCCL_DEBUG": "INFO", "PYTHONPATH": "/code", "DECENTRAL_SECRET": "given", "EMPTY": ""}
    of_host = {"HOSTNAME": "first", "DECENTRAL_ADDRESS": "first", "NVIDIA_VISIBLE_DEVICES": "", "TMPDIR": "/tmp"}
    agent = {"PRTE_MCA_plm_ssh_agent": str(tmp_path / "remote")}
    done = run(tmp_path / "job.sh", tmp_path, **of_job, **of_host, **agent, LD_LIBRARY_PATH="/driver")
    # mpirun and its child both set the child's process group, and mpirun warns if the child has already run ssh.
    complaints = [line for line in done.stderr.splitlines() if "plm:ssh: Warning: setpgid" not in line]
    assert (done.returncode, complaints) == (0, [])
    found = dict(line.partition("=")[::2] for line in done.stdout.splitlines())
    expected = of_job | {"OF_SETUP": "a b;c=$d", "CUDA_VISIBLE_DEVICES": "2,3", "OMP_NUM_THREADS": "3"}
    expected |= {"HOSTNAME": "second"}
    assert {name: found[name] for name in (*expected, *of_host) if name in found} == expected
    assert "/driver" in found["LD_LIBRARY_PATH"].split(":")
