"""A job of `accident_script` on hosts, the accidents that a test can give it, and what the test reads of it."""

import json
import os
import signal
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from tests.hosts.hosts import DECENTRAL, PORT, Command, Hosts
from tests.hosts.jobs import PATIENCE_S, wait_until

SCRIPT = Path(__file__).with_name("accident_script.py").read_text()
SUPERVISE = (*DECENTRAL, "supervise", "train.py")


class Job:
    """Node i runs on host i.

    Args:
        variables: of all hosts.
    """

    def __init__(self, hosts: Hosts, size: int | None = None, **variables: object) -> None:
        self.hosts = hosts
        self.size = size or hosts.count
        self.variables = {name: str(value) for name, value in variables.items()}
        self.commands: dict[int, Command] = {}
        hosts.write("train.py", SCRIPT)

    def start(self, node: int, through: int = 0, host: int | None = None, **variables: str) -> Command:
        """Start a node's supervisor, which meets the job at a host."""
        place = {"RANK": str(node), "WORLD_SIZE": str(self.size), "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
        address = {"MASTER_ADDR": self.hosts.get_address(through), "MASTER_PORT": str(PORT)}
        environment = {**self.variables, **place, **address, **variables}
        self.commands[node] = self.hosts.start(node if host is None else host, SUPERVISE, environment)
        return self.commands[node]

    def start_all(self) -> "Job":
        """Start all nodes, and wait until each has made some steps."""
        for node in range(self.size):
            self.start(node)
        self.train_on(range(self.size), 8)
        return self

    def read(self, host: int, name: str) -> list[dict[str, Any]]:
        """Return the whole lines of `steps` or `epochs`."""
        file = self.hosts.get_disk(host) / f"{name}.jsonl"
        return [*map(json.loads, file.read_text().split("\n")[:-1])] if file.exists() else []

    def count_steps(self, host: int) -> int:
        file = self.hosts.get_disk(host) / "steps.jsonl"
        return file.read_bytes().count(b"\n") if file.exists() else 0

    def train_on(self, hosts: Iterable[int], steps: int) -> None:
        """Wait until some hosts have made further steps."""
        targets = {host: self.count_steps(host) + steps for host in hosts}

        def have_all() -> bool:
            for host in targets.keys() & self.commands.keys():
                assert self.commands[host].process.poll() is None, self.commands[host].output
            return all(self.count_steps(host) >= target for host, target in targets.items())

        wait_until(have_all)

    def harm(self, host: int, kind: str) -> None:
        """Give a host an accident: one of the script's, a `full disk`, or `Ctrl-C`."""
        disk = self.hosts.get_disk(host)
        if kind == "Ctrl-C":
            self.commands[host].process.send_signal(signal.SIGINT)
        elif kind == "full disk":
            (disk / "checkpoint.full").symlink_to("/dev/full")
            (disk / "checkpoint.full").replace(disk / "checkpoint.new")
        else:
            (disk / "accident.new").write_text(kind)
            (disk / "accident.new").replace(disk / "accident")

    def signal_all(self, host: int, number: int) -> None:
        """Send a signal to all processes of a host."""
        for pid in self.hosts.list_processes(host):
            os.kill(pid, number)

    def finish(self, nodes: Iterable[int]) -> dict[str, Any]:
        """Assert that some nodes end well with one average of them all, which the first saves; return its scores."""
        nodes = sorted(nodes)
        for node in nodes:
            assert self.commands[node].wait(PATIENCE_S) == 0, self.commands[node].output
            assert "Traceback" not in self.commands[node].output
        last = [self.read(node, "epochs")[-1] for node in nodes]
        assert {(row["nodes"], row["model"]) for row in last} == {(len(nodes), last[0]["model"])}
        assert self.list_savers() == nodes[:1]
        return last[0]

    def list_savers(self) -> list[int]:
        """Return the hosts that have the model's file."""
        return [host for host in range(self.hosts.count) if (self.hosts.get_disk(host) / "model.pt").exists()]
