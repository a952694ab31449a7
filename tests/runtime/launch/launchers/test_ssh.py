"""The script for mpirun between two hosts with real ssh, set up as Debian and Docker leave them."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.cli.conftest import Command
from tests.launch.conftest import netlab

ON_EACH_HOST = """
if [ "$NETLAB_HOST" = 1 ]; then
  mkdir -p /run/sshd
  /usr/sbin/sshd -D -f /dev/null -o HostKey="$PWD/host" -o AuthorizedKeysFile="$PWD/user.pub" -o StrictModes=no \\
    -o PidFile=none -o PermitRootLogin=yes & server=$!
  until [ -e done ]; do sleep 0.2; done
  kill $server
  exit 0
fi
trap 'touch done' EXIT
sleep 1
unset RANK WORLD_SIZE MASTER_ADDR MASTER_PORT LOCAL_RANK LOCAL_WORLD_SIZE
export PRTE_MCA_plm_ssh_args="-i $PWD/user -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null"
bash small.mpirun.sh
"""


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("machine")
@pytest.mark.skipif(not os.access("/usr/sbin/sshd", os.X_OK), reason="needs sshd: apt install openssh-server")
@pytest.mark.skipif(shutil.which("mpirun") is None, reason="needs mpirun")
def test_the_script_for_mpirun_reaches_the_other_host(small: Path, decentral: Command) -> None:
    folder = small.parent
    for key in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(folder / key)], check=True)
    options = ("--nodes", "2", "--hosts", "host0,host1", "--as-root", "--out", "run")
    assert decentral("launch", small.name, "--with", "mpirun", *options).code == 0
    (folder / "each.sh").write_text(ON_EACH_HOST)
    done = netlab("run", "--hosts", "2", "--debian", "--", "sh", "-c", f"cd '{folder}' && . ./each.sh", seconds=120)
    assert done.returncode == 0, done.stderr
    assert "node 0 on host0 computes on cpu, linked to node 1 (MPI), over network interface eth0" in done.stderr
    assert len(list((folder / "run" / "models").iterdir())) == 2
