"""Hosts of the network lab with disks of their own, which a test can cut off, block from each other and switch off."""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from time import monotonic, sleep
from typing import Self

from tests.launch.conftest import NETLAB
from tests.support.job_secrets import SECRET

PORT = 29400
DECENTRAL = (sys.executable, "-m", "decentral")
_NOBODY = "02:00:00:00:00:01"  # frames for this address vanish, as behind a firewall that drops packets
# Arguments: the host's name, its disk, the folder of all disks, where it finds its own, and the command.
_BOOT = """echo "$0" > /proc/sys/kernel/hostname && mount -t tmpfs -o mode=1777 netlab /dev/shm &&
mount --bind "$1" "$3" && mount -t tmpfs hidden "$2" && cd "$3" && shift 3 && exec "$@" """


@dataclass
class Command:
    """A command on a host; `log` has both of its outputs."""

    process: "subprocess.Popen[bytes]"
    log: Path

    @property
    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def wait(self, timeout_s: float = 100) -> int:
        """Return the exit code."""
        try:
            return self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"still running after {timeout_s:g} s:\n{self.output}") from None

    def wait_for(self, pattern: str, timeout_s: float = 100) -> "re.Match[str]":
        """Return the first match in the output, once there is one."""
        deadline = monotonic() + timeout_s
        while True:
            is_over = self.process.poll() is not None or monotonic() > deadline
            if match := re.search(pattern, self.output):
                return match
            assert not is_over, f"no {pattern!r} in:\n{self.output}"
            sleep(0.05)


class Hosts:
    """A context manager. Each host works in the folder `home`, where it sees its own disk, and no other.

    Args:
        links: options of `netlab run`, such as the rate.
    """

    def __init__(self, count: int, folder: Path, links: Sequence[str] = ()) -> None:
        self.count, self.home, self._folder, self._links = count, folder / "home", folder, links
        self._commands: list[Command] = []

    def __enter__(self) -> Self:
        for path in (self.home, *map(self.get_disk, range(self.count))):
            path.mkdir(parents=True)
        keep = ["sh", "-c", 'echo "$NETLAB $$"; exec sleep infinity']  # the lab stands as long as these run
        words = [sys.executable, str(NETLAB), "run", "--hosts", str(self.count), *self._links, "--prefix", "none"]
        self._lab = subprocess.Popen([*words, "--", *keep], stdout=subprocess.PIPE, text=True)
        assert self._lab.stdout is not None
        lines = [self._lab.stdout.readline().split() for _ in range(self.count)]
        self._name, self._keepers = lines[0][0], {int(pid) for _, pid in lines}
        return self

    def __exit__(self, *_: object) -> None:
        for host in range(self.count):
            self.kill(host)
        for command in self._commands:
            command.process.wait()
            sys.stderr.write(f"--- {command.log.name}\n{command.output}")  # pytest shows it if the test has failed
        self._lab.terminate()
        self._lab.communicate()

    def get_disk(self, host: int) -> Path:
        """Return where the test finds a host's `home`."""
        return self._folder / "disks" / str(host)

    @staticmethod
    def get_address(host: int) -> str:
        return f"10.77.0.{host + 1}"

    def write(self, name: str, text: str) -> None:
        """Put a file on every disk."""
        for host in range(self.count):
            (self.get_disk(host) / name).write_text(text)

    def remove(self, name: str) -> None:
        """Take a file from every disk."""
        for host in range(self.count):
            (self.get_disk(host) / name).unlink()

    def start(self, host: int, words: Sequence[str], environment: Mapping[str, str] | None = None) -> Command:
        """Run a command on a host, in a session of its own."""
        log, disk = self._folder / f"{len(self._commands)}-host{host}.log", self.get_disk(host)
        boot = ["unshare", "--uts", "--ipc", "sh", "-c", _BOOT, f"host{host}", disk, disk.parent, self.home]
        variables = {"GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": "1", "XDG_CACHE_HOME": str(self.home / ".cache")}
        variables |= {"HOME": str(self.home), "DECENTRAL_SECRET": SECRET}
        with log.open("wb") as file:
            process = subprocess.Popen(
                ["ip", "netns", "exec", self._get_namespace(host), *map(str, boot), *words],
                env={**os.environ, **variables, **(environment or {})},
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        self._commands.append(Command(process, log))
        return self._commands[-1]

    def start_ranks(self, words: Sequence[str], order: Sequence[int] = (), **variables: str) -> list[Command]:
        """Run a command as the ranks of a job, with torchrun's variables; rank i is on host `order[i]`, or i."""
        order = order or range(self.count)
        job = {"MASTER_ADDR": self.get_address(order[0]), "MASTER_PORT": str(PORT), "WORLD_SIZE": str(len(order))}
        job |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", **variables}
        return [self.start(host, words, job | {"RANK": str(rank)}) for rank, host in enumerate(order)]

    def list_processes(self, host: int) -> list[int]:
        return sorted({*map(int, _run("ip", "netns", "pids", self._get_namespace(host)).split())} - self._keepers)

    def list_ports(self, host: int) -> list[str]:
        """Return the addresses at which a host listens, as `10.77.0.1:29400`."""
        lines = _run("ip", "netns", "exec", self._get_namespace(host), "ss", "-Hltn").splitlines()
        return [line.split()[3] for line in lines]

    def kill(self, host: int) -> None:
        """End all processes of a host; its kernel closes their connections."""
        while processes := self.list_processes(host):
            for pid in processes:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def unplug(self, host: int) -> None:
        """Pull a host's cable at the switch."""
        _run("ip", "-n", self._get_namespace("hub"), "link", "set", f"port{host}", "nomaster")

    def plug(self, host: int) -> None:
        """Put the cable back; after `power_off`, that is a host that has booted."""
        _run("ip", "-n", self._get_namespace("hub"), "link", "set", f"port{host}", "master", "br0")

    def power_off(self, host: int) -> None:
        """End all processes of a host, of which the others hear nothing."""
        self.unplug(host)
        self.kill(host)

    def erase(self, host: int) -> None:
        """Empty the disk of a host."""
        shutil.rmtree(self.get_disk(host))
        self.get_disk(host).mkdir()

    def block(self, one: int, other: int) -> None:
        """Drop all packets between two hosts."""
        for host, hidden in ((one, other), (other, one)):
            entry = [self.get_address(hidden), "lladdr", _NOBODY, "dev", "eth0", "nud", "permanent"]
            _run("ip", "-n", self._get_namespace(host), "neigh", "replace", *entry)

    def unblock(self, one: int, other: int) -> None:
        for host, hidden in ((one, other), (other, one)):
            _run("ip", "-n", self._get_namespace(host), "neigh", "del", self.get_address(hidden), "dev", "eth0")

    def add_address(self, host: int, address: str) -> None:
        """Give a host's interface a further address, of IPv4 or IPv6, which `block` does not affect."""
        words = [f"{address}/64", "nodad"] if ":" in address else [f"{address}/24"]
        _run("ip", "-n", self._get_namespace(host), "addr", "add", "dev", "eth0", *words)

    def lift_rate(self) -> None:
        """Let the links of a lab with `--rate` run at full speed."""
        for host in range(self.count):
            for namespace, interface in ((host, "eth0"), ("hub", f"port{host}")):
                _run("tc", "-n", self._get_namespace(namespace), "qdisc", "del", "dev", interface, "root")

    def replace_address(self, host: int, address: str) -> None:
        """Give a host another address in place of all that it has, as DHCP may."""
        _run("ip", "-n", self._get_namespace(host), "addr", "flush", "dev", "eth0")
        self.add_address(host, address)

    def close_ports(self, host: int, but: int) -> None:
        """Let a firewall drop all new connections to a host, but those to one port."""
        rules = f"iifname lo accept; ct state established,related accept; tcp dport {but} accept; drop;"
        table = f"table ip filter {{ chain in {{ type filter hook input priority 0; {rules} }}; }}"
        _run("ip", "netns", "exec", self._get_namespace(host), "nft", table)

    def hide_behind_nat(self, host: int, router: int, forwards: bool | tuple[int, int] = False) -> str:
        """Plug a host into another one, which masquerades it; return its new address.

        Args:
            forwards: whether the router leads all its ports to the host, as in a cloud; or one of them, and to which.
        """
        inner, outer, address = self._get_namespace(host), self._get_namespace(router), "10.1.7.2"
        _run("ip", "-n", inner, "link", "del", "eth0")
        _run("ip", "-n", outer, "link", "add", "name", "lan", "type", "veth", "peer", "name", "eth0", "netns", inner)
        chains = "chain out { type nat hook postrouting priority 100; oifname eth0 masquerade; };"
        if forwards:
            target = f"dnat to {address}"
            rule = target if forwards is True else f"tcp dport {forwards[0]} {target}:{forwards[1]}"
            chains += f" chain in {{ type nat hook prerouting priority -100; iifname eth0 {rule}; }};"
        rules = f"table ip nat {{ {chains} }}"
        scripts = {
            outer: f"ip addr add 10.1.7.1/24 dev lan; ip link set lan up; echo '{rules}' | nft -f -; "
            "echo 1 > /proc/sys/net/ipv4/ip_forward",
            inner: f"ip addr add {address}/24 dev eth0; ip link set eth0 up; ip route add default via 10.1.7.1",
        }
        for namespace, script in scripts.items():
            _run("ip", "netns", "exec", namespace, "sh", "-ec", script)
        return address

    def _get_namespace(self, host: int | str) -> str:
        return f"netlab-{self._name}-{host}"


def _run(*words: str) -> str:
    return subprocess.run(words, check=True, capture_output=True, text=True).stdout
