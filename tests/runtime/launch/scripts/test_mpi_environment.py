"""Ranks on other hosts get the job's variables from a job script, but no access token that the user has not named."""

import os
import stat
from pathlib import Path

import pytest

from decentral.runtime.launch.scripts.job_script import STARTS_HOSTS_APART
from decentral.runtime.launch.scripts.variables import list_exported_names
from tests.runtime.launch.scripts.rendering import HERE, rendered, run, script_of, stubs

SSH = """#!/bin/sh
# Stands in for ssh: runs the command on this machine, in the environment of a fresh login.
while [ "$1" != 127.0.0.2 ]; do shift; done
shift
exec env -i PATH="$PATH" HOME="$HOME" HOSTNAME=second sh -c "$*"
"""
SETUP = ". ./site.sh; export OF_SETUP='a b;c=$d' CUDA_VISIBLE_DEVICES=2,3 NAMED_TOKEN && : $HF_TOKEN"
SITE = "export OF_FILE=new SITE_API_KEY=private"
OF_JOB = {
    "NCCL_DEBUG": "INFO",
    "UCX_IB_PKEY": "",
    "PYTHONPATH": "/code",
    "DECENTRAL_SECRET": "given",
    "NAMED_TOKEN": "1",
}
PRIVATE = dict.fromkeys(("HF_TOKEN", "AWS_SECRET_ACCESS_KEY", "TORCH_HUB_TOKEN", "DATABASE_URL"), "private")
EXPECTED = OF_JOB | {"OF_SETUP": "a b;c=$d", "OF_FILE": "new", "CUDA_VISIBLE_DEVICES": "2,3", "OMP_NUM_THREADS": "3"}


@pytest.mark.processes
@pytest.mark.skipif(not (HERE / "mpirun").exists(), reason="no mpirun beside this Python")
@pytest.mark.parametrize("launcher", ["mpirun", "kubernetes-mpi"])
def test_a_rank_on_another_host_has_the_scripts_variables_and_stays_on_its_host(launcher: str, tmp_path: Path) -> None:
    result = rendered(tmp_path, launcher, nodes=1, ranks_per_host=1, setup=SETUP, as_root=os.geteuid() == 0)
    programs = {
        "job.sh": script_of(launcher, result).replace("/etc/mpi/hostfile", "'job mpirun.hostfile'"),
        "job mpirun.hostfile": "127.0.0.2 slots=1\n",
        "remote": SSH,
        "site.sh": SITE,
        "decentral": "#!/bin/sh\nenv\n",
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(stat.S_IRWXU)
    of_host = {"HOSTNAME": "first", "DECENTRAL_ADDRESS": "first", "NVIDIA_VISIBLE_DEVICES": "", "TMPDIR": "/tmp"}
    agent = {"PRTE_MCA_plm_ssh_agent": str(tmp_path / "remote")}
    done = run(tmp_path / "job.sh", tmp_path, **OF_JOB, **PRIVATE, **of_host, **agent, LD_LIBRARY_PATH="/driver")
    # mpirun and its child both set the child's process group, and mpirun warns if the child has already run ssh.
    complaints = [line for line in done.stderr.splitlines() if "plm:ssh: Warning: setpgid" not in line]
    assert (done.returncode, complaints) == (0, [])
    found = dict(line.partition("=")[::2] for line in done.stdout.splitlines())
    expected = EXPECTED | {"HOSTNAME": "second"}
    assert {name: found[name] for name in (*expected, *of_host, *PRIVATE, "SITE_API_KEY") if name in found} == expected
    assert "/driver" in found["LD_LIBRARY_PATH"].split(":")


@pytest.mark.parametrize("launcher", ["slurm-srun", "slurm-torchrun"])
def test_srun_gets_the_same_variables_and_those_of_slurm(launcher: str, tmp_path: Path) -> None:
    (tmp_path / "job.sh").write_text(script_of(launcher, rendered(tmp_path, launcher, setup=SETUP)))
    (tmp_path / "site.sh").write_text(SITE)
    programs = stubs(tmp_path / "bin")
    (programs / "srun").write_text("#!/bin/sh\nenv\n")
    of_slurm = {"SLURM_JOB_NODELIST": "h[1-2]", "SLURM_JOB_ID": "1", "HOME": "/home/ada"}
    done = run(tmp_path / "job.sh", programs, **OF_JOB, **PRIVATE, **of_slurm)
    found = dict(line.partition("=")[::2] for line in done.stdout.splitlines())
    expected = EXPECTED | of_slurm
    assert {name: found[name] for name in (*expected, *PRIVATE, "SITE_API_KEY") if name in found} == expected


@pytest.mark.parametrize("launcher", sorted(STARTS_HOSTS_APART))
def test_a_script_whose_secret_is_missing_starts_nothing(launcher: str, tmp_path: Path) -> None:
    (tmp_path / "job.sh").write_text(script_of(launcher, rendered(tmp_path, launcher)))
    told = dict.fromkeys(("EXPERIMENT", "SKYPILOT_NODE_IPS", "SKYPILOT_NODE_RANK"), "1")
    done = run(tmp_path / "job.sh", stubs(tmp_path / "bin"), "first", "0", DECENTRAL_SECRET="", **told)
    (line,) = done.stderr.splitlines()
    assert (done.returncode, (tmp_path / "said").exists()) == (2, False)
    assert "is missing or empty, but the job needs its secret; " in line


def test_only_names_after_export_count_as_named() -> None:
    assert list_exported_names("A=1 login $B;export C='x; export D' E&&export F=$(id -u) | tee G") == ["C", "E", "F"]
    assert list_exported_names("export A='") == []
