"""A Slurm cluster of two nodes on this machine, in namespaces of its own that end with it."""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import mkdtemp

NODES = ("n1", "n2")
PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch", "unshare", "nsenter", "ip")
SLURM_CONF = """\
ClusterName=lab
SlurmctldHost=n1
SlurmUser=root
AuthType=auth/munge
AuthInfo=socket={folder}/munge.socket,cred_expire=5
CredType=cred/munge
StateSaveLocation={folder}/state
SlurmctldPidFile={folder}/slurmctld.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdSpoolDir={folder}/%n
SlurmdPidFile={folder}/%n.pid
SlurmdLogFile={folder}/%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=2,batch_sched_delay=0,bf_interval=1
KillWait=20
NodeName=n1 NodeHostname=n1 Port=17001 CPUs=4 State=UNKNOWN
NodeName=n2 NodeHostname=n1 Port=17002 CPUs=4 State=UNKNOWN
PartitionName=all Nodes=n[1-2] Default=YES OverSubscribe=NO MaxTime=60 State=UP
"""
"""`cred_expire` is also how long a requeued job waits; `config_overrides` lets nodes have more CPUs than there are."""
HOSTS = "127.0.0.1 localhost\n10.77.0.1 n1\n10.77.0.2 n2\n"
FIRST_PROCESS = """\
set -e
echo n1 > /proc/sys/kernel/hostname
mount --bind hosts /etc/hosts
ip link set lo up
ip address add 10.77.0.1/32 dev lo # getaddrinfo finds nothing for Slurm if there are only addresses of 127.0.0.0/8
ip address add 10.77.0.2/32 dev lo
munged --force --key-file="$PWD/munge.key" --socket="$PWD/munge.socket" --log-file="$PWD/munged.log" \\
  --pid-file="$PWD/munged.pid" --seed-file="$PWD/munged.seed"
slurmctld -D &
slurmd -D -N n1 &
slurmd -D -N n2 &
touch started
read -r || true # until the pipe closes, also if the test was killed
kill -KILL -1 || true
cd / && rm -rf "$OLDPWD"
"""
"""What runs as process 1 of the lab; all others end with it."""
START_S, END_S = 60, 30


class MissingSlurmError(Exception):
    """This machine cannot start the lab; the message says why."""


class SlurmLab:
    """A running cluster, whose commands are started inside of it."""

    def __init__(self, folder: Path, first_process: int) -> None:
        self.folder = folder
        self._enter = ["nsenter", "--target", str(first_process), "--mount", "--uts", "--net", "--pid"]

    def run(self, *words: str, cwd: Path = Path("/"), seconds: float = 60) -> "subprocess.CompletedProcess[str]":
        """Run a command, such as `srun` or `scontrol`, to its end."""
        process = subprocess.Popen(
            [*self._enter, f"--wd={cwd}", "--", *words],
            env=_environment(self.folder),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        try:
            out, err = process.communicate(timeout=seconds)
        finally:  # subprocess.run would wait for the command itself, which outlives nsenter until the lab ends
            process.kill()
            process.wait()
        return subprocess.CompletedProcess(words, process.returncode, out, err)

    def submit(self, *words: str, cwd: Path) -> str:
        """Submit a job by `sbatch WORDS` and return its id."""
        done = self.run("sbatch", "--parsable", *words, cwd=cwd)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def describe_job(self, job: str) -> Mapping[str, str]:
        """Return the fields of `scontrol show job`."""
        shown = self.run("scontrol", "--oneliner", "show", "job", job)
        assert shown.returncode == 0, shown.stderr
        return dict(word.partition("=")[::2] for word in shown.stdout.split() if "=" in word)

    def has_ended(self, job: str) -> bool:
        """Return whether a job neither waits nor runs nor cleans up."""
        return self.describe_job(job)["JobState"] not in ("PENDING", "CONFIGURING", "RUNNING", "COMPLETING", "REQUEUED")

    def wait_for_end(self, job: str, seconds: float = 120) -> str:
        """Wait until a job has ended, and return its state."""
        wait_until(lambda: self.has_ended(job), seconds, f"job {job} has ended")
        return self.describe_job(job)["JobState"]


def wait_until(holds: Callable[[], bool], seconds: float, what: str) -> None:
    """Wait until a condition holds.

    Raises:
        TimeoutError: it does not hold in time.
    """
    end = time.monotonic() + seconds
    while not holds():
        if time.monotonic() > end:
            raise TimeoutError(f"waited {seconds:.0f} s until {what}")
        time.sleep(0.2)


def check_machine() -> None:
    """Raise MissingSlurmError if this machine lacks what the lab needs."""
    if os.geteuid() != 0:
        raise MissingSlurmError("a Slurm cluster needs root")
    if missing := [name for name in PROGRAMS if shutil.which(name, path=_search_path()) is None]:
        raise MissingSlurmError(f"needs {', '.join(missing)}: apt-get install slurm-wlm munge iproute2 util-linux")
    done = subprocess.run([*UNSHARE, "true"], capture_output=True, text=True)
    if done.returncode:
        raise MissingSlurmError(f"`{' '.join(UNSHARE)}` is refused here: {done.stderr.strip()}")


UNSHARE = ["unshare", "--mount", "--uts", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]


@contextmanager
def start_slurm() -> Iterator[SlurmLab]:
    """Start a cluster; at the end of the block, stop all its processes and remove its files.

    Raises:
        MissingSlurmError: this machine cannot start one.
    """
    check_machine()
    folder = Path(mkdtemp(prefix="slurm-lab-"))
    process = None
    try:
        _write_settings(folder)
        with (folder / "start.log").open("w") as log:
            process = subprocess.Popen(
                [*UNSHARE, "bash", "-c", FIRST_PROCESS],
                cwd=folder,
                env=_environment(folder),
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        yield _wait_for_nodes(folder, process)
    finally:
        if process is not None:
            assert process.stdin is not None
            process.stdin.close()
            try:
                process.wait(timeout=END_S)
            finally:
                process.kill()
                process.wait()
        shutil.rmtree(folder, ignore_errors=True)


def _write_settings(folder: Path) -> None:
    folder.chmod(0o711)  # munged requires that everybody reaches its socket
    for name in ("state", *NODES):
        (folder / name).mkdir()
    (folder / "hosts").write_text(HOSTS)
    (folder / "slurm.conf").write_text(SLURM_CONF.format(folder=folder))
    (folder / "munge.key").write_bytes(os.urandom(128))
    (folder / "munge.key").chmod(0o400)


def _wait_for_nodes(folder: Path, process: "subprocess.Popen[bytes]") -> SlurmLab:
    """Return the lab once both nodes take jobs.

    Raises:
        RuntimeError: they do not in time; the message has the last lines of the logs.
    """

    def has_started() -> bool:
        return process.poll() is not None or (folder / "started").exists()

    try:
        wait_until(has_started, START_S, "the lab has started")
        if process.poll() is None:
            (first,) = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
            lab = SlurmLab(folder, int(first))
            states = ["sinfo", "--noheader", "--Node", "--format=%T"]
            wait_until(lambda: lab.run(*states).stdout.split() == ["idle"] * len(NODES), START_S, "its nodes are idle")
            return lab
    except TimeoutError:
        pass
    logs = (line for log in sorted(folder.glob("*.log")) for line in log.read_text().splitlines()[-4:])
    raise RuntimeError("Slurm did not start: " + "; ".join(logs))


def _search_path() -> str:
    return os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", ""), "/usr/sbin", "/sbin"])


def _environment(folder: Path) -> dict[str, str]:
    """Return the environment of all processes of a lab: this one's, without variables of a launcher."""
    launchers = ("SLURM_", "SBATCH_", "OMPI_", "PMI", "TORCHELASTIC_")
    clean = {name: value for name, value in os.environ.items() if not name.startswith(launchers)}
    return clean | {"PATH": _search_path(), "SLURM_CONF": str(folder / "slurm.conf")}
