"""Hosts of the network lab that run one training loop under decentral or under another program."""

import json
import subprocess
import sys
import sysconfig
import time
import venv
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, redirect_stderr
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch

from launch.benchmarks.cluster_host import LIGHTHOUSE, PORT, Job
from tests.hosts.hosts import DECENTRAL, Command, Hosts
from tests.hosts.jobs import wait_until

ROOT = Path(__file__).parents[2]
PACKAGES = {
    "torchft": ["torchft==0.2.0", "opentelemetry-sdk==1.39.0", "opentelemetry-exporter-otlp-proto-http==1.39.0"],
    "hivemind": ["hivemind==1.1.12", "numpy<2.3"],  # its 8-bit messages fail with later ones
}


def install(program: str, folder: Path) -> Path:
    """Return the Python of a program's environment, which takes torch from this one."""
    if program not in PACKAGES:
        return Path(sys.executable)
    home = folder / program
    if not (home / "installed").exists():
        venv.create(home, with_pip=True, clear=True)
        Path(sysconfig.get_path("purelib", vars={"base": home}), "torch.pth").write_text(sysconfig.get_path("purelib"))
        pins = [*PACKAGES[program], f"torch=={torch.__version__}"]
        subprocess.run([home / "bin" / "pip", "install", "--quiet", *pins], check=True)
        (home / "installed").touch()
    return home / "bin" / "python"


class Cluster:
    """The hosts of one run.

    Args:
        module: the name of the module that each host runs; `cluster_host.py` says what it must do.
        job: the fields of `Job` that all hosts share.
        rates: of each host's line, in Mbit/s.
    """

    def __init__(self, hosts: Hosts, python: Path, module: str, job: dict[str, Any], rates: Sequence[float]) -> None:
        self._hosts = hosts
        self._python = python
        self._module = module
        self._job = job
        self._rates = rates
        self.living: dict[int, Command] = {}

    def start_all(self, samples: Sequence[object]) -> float:
        """Start each host with its own samples. Return when the steps begin, which is once all hosts are ready."""
        for host, own in enumerate(samples):
            torch.save(own, self.locate(host, "samples.pt"))
            self.start(host)
            self._wait_for("address", [0])
        self._wait_for("ready", [*self.living])
        self._hosts.write("go", "")
        return time.monotonic()

    def start(self, host: int) -> None:
        addresses = [self.locate(other, "address") for other in self.living]
        peers = [path.read_text() for path in addresses if path.exists()]
        job = Job(**self._job, host=host, address=self._hosts.get_address(host), mbit_s=self._rates[host], peers=peers)
        self.locate(host, "job.json").write_text(json.dumps(asdict(job)))
        if (job.program, host) == ("torchft", 0):
            options = ["--min_replicas=2", "--heartbeat_timeout_ms=1000", "--quorum_tick_ms=10", f"--bind={LIGHTHOUSE}"]
            self._hosts.start(host, [str(self._python.with_name("torchft_lighthouse")), *options])
        words = [str(self._python), "-m", self._module]
        variables = {"PYTHONPATH": str(ROOT)}
        if job.program not in PACKAGES:
            variables |= {"RANK": str(host), "LOCAL_RANK": "0", "WORLD_SIZE": str(self._hosts.count)}
            variables |= {"MASTER_ADDR": [*peers, job.address][0], "MASTER_PORT": str(PORT)}
            words = [*DECENTRAL, "supervise", "--", *words] if job.survive else words
            self.locate(host, "address").write_text(job.address)  # a supervisor first waits for the others
        self.living[host] = self._hosts.start(host, words, variables)

    def kill(self, host: int) -> None:
        self._hosts.kill(host)
        del self.living[host]

    def read_steps(self, began_s: float, seconds: float) -> list[list[float]]:
        """Return for each host when its steps ended, up to `seconds` after the start."""
        texts = [self.locate(host, "steps").read_text() for host in range(self._hosts.count)]
        times = [np.array(text.split(), float) - began_s for text in texts]
        return [own[own <= seconds].round(3).tolist() for own in times]

    def check(self) -> None:
        """Raise if a host has ended by itself."""
        for command in self.living.values():
            if command.process.poll() is not None:
                raise RuntimeError(f"a host of {self._job['program']} has exited:\n{command.output}")

    def locate(self, host: int, name: str) -> Path:
        """Return the path of a file on a host's disk."""
        return self._hosts.get_disk(host) / name

    def _wait_for(self, name: str, hosts: Sequence[int]) -> None:
        wait_until(lambda: self.check() or all(self.locate(host, name).exists() for host in hosts))


@contextmanager
def open_cluster(module: str, job: dict[str, Any], rates: Sequence[float], log: Path) -> Iterator[Cluster]:
    """Yield a `Cluster` in a new lab. `log` gets the hosts' output, and its folder the programs' environments."""
    matrix = [[f"{rate}mbit" if i == j else None for j in range(len(rates))] for i, rate in enumerate(rates)]
    python = install(job["program"], log.parent)
    with (
        TemporaryDirectory() as folder,
        log.open("w") as file,
        redirect_stderr(file),
        Hosts(len(rates), Path(folder), ["--rate", json.dumps(matrix)]) as hosts,
    ):
        yield Cluster(hosts, python, module, job, rates)


def read_kept(path: Path, key: str) -> Any:
    """Return what `keep` has stored in a file under a key, or None."""
    lines = path.read_text().splitlines() if path.exists() else []
    start = json.dumps([key])[:-1] + ","
    return next((json.loads(line)[1] for line in reversed(lines) if line.startswith(start)), None)


def keep(path: Path, key: str, run: object) -> None:
    """Append a run to a file, so that it is not made again."""
    with path.open("a") as file:
        file.write(json.dumps([key, run]) + "\n")
