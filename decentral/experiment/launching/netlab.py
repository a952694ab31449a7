"""The option `--netlab HOSTS`, which runs a command's ranks in a network lab.

A network lab is a set of emulated hosts on this machine, whose links have a chosen rate, latency, jitter and loss. The
separate program `launch/netlab` creates and removes the lab; this module builds its command line and runs it.
"""

import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from time import sleep
from typing import TYPE_CHECKING

from decentral.config.shipped import find_shipped_folder
from decentral.errors import INTERRUPTED, ConfigError, DecentralError, MissingEnvironmentError
from decentral.runtime.launch.process_settings import collect_signals, end_with_parent

if TYPE_CHECKING:
    from decentral.experiment.results.comparison import Network
    from decentral.runtime.launch.launchers.torchrun import JobOutcome

_FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_POLL_INTERVAL_S = 0.1  # as often as torchrun's launcher does


@dataclass(frozen=True)
class NetworkLab:
    """Description of a network lab, which exists only while `start` runs.

    Args:
        hosts: number of hosts, one per node.
        options: options of `launch/netlab` that describe the links between the hosts.
    """

    hosts: int
    options: tuple[str, ...]

    def check(self, nodes: int) -> None:
        """Check that the lab fits the experiment and can be created here, without creating it.

        Raises:
            ConfigError: the numbers of hosts and nodes differ, or the lab rejects an option.
            MissingEnvironmentError: the user is not root, or a program or a part of the kernel is missing.
        """
        if self.hosts != nodes:
            raise ConfigError(
                f"--netlab {self.hosts} for nodes: {nodes}; one host is one node, so use --netlab {nodes} "
                f"or -s nodes={self.hosts}"
            )
        command = [*self._command(), "--dry-run", "--", "true"]
        dry_run = subprocess.run(command, capture_output=True, text=True)
        if dry_run.returncode:
            error_classes = {error.exit_code: error for error in (ConfigError, MissingEnvironmentError)}
            error_class = error_classes.get(dry_run.returncode, DecentralError)
            error_lines = dry_run.stderr.strip().splitlines()
            raise error_class(error_lines[-1].removeprefix("netlab: ") if error_lines else "no lab")

    def start(
        self, arguments: Sequence[str], environment: Mapping[str, str], *, survives: bool = False
    ) -> "JobOutcome":
        """Create the lab, run `python -m decentral ARGUMENTS` as one rank per host, and wait for the ranks to end.

        Args:
            survives: whether the job goes on without a host that fails. It then succeeds if any host does.
        """
        from decentral.runtime.launch.launchers.torchrun import JobOutcome, RankOutcome, combine_outcomes

        with TemporaryDirectory(prefix="decentral-") as folder:
            report = Path(folder) / "report.json"
            error_file = f"TORCHELASTIC_ERROR_FILE={folder}/{{host}}.json"
            options = ["--prefix", "none", "--report", str(report), "--env", error_file]
            options += [] if survives else ["--end-together"]
            program = [sys.executable, "-m", "decentral", *arguments]
            code = _run_lab([*self._command(), *options, "--", *program], environment)
            if report.exists():
                ranks = {
                    row["host"]: RankOutcome(row["code"], row["ended_s"], Path(folder) / f"{row['host']}.json")
                    for row in json.loads(report.read_text())
                }
                has_result = survives and not all(rank.code for rank in ranks.values())
                return JobOutcome(0) if has_result else combine_outcomes(ranks)
        if code == INTERRUPTED:
            return JobOutcome(code, "interrupted", is_reported=False)
        if code > 128:  # as in a shell: 128 plus the number of the signal
            return JobOutcome(code, f"terminated by {signal.Signals(code - 128).name}", is_reported=False)
        return JobOutcome(code, "the network lab failed; see its message on stderr")

    def _command(self) -> list[str]:
        program = find_shipped_folder("launch") / "netlab"
        return [sys.executable, str(program), "run", "--hosts", str(self.hosts), *self.options]


def build_lab(
    hosts: int | None, *, rate: str | None, latency: str | None, jitter: str | None, loss: str | None
) -> NetworkLab | None:
    """Return the lab that a command's options describe; None without `--netlab`.

    Raises:
        ConfigError: links are described without `--netlab`, or this process is already a rank.
    """
    from decentral.runtime.launch.launchers.detection import detect_launcher

    link_options = {"--rate": rate, "--latency": latency, "--jitter": jitter, "--loss": loss}
    given = {option: value for option, value in link_options.items() if value is not None}
    if hosts is None:
        if given:
            raise ConfigError(f"{' '.join(given)} given without --netlab HOSTS; add --netlab to create the network")
        return None
    if (this := detect_launcher()) is not None:
        raise ConfigError(
            f"--netlab starts its own ranks, and {this.launcher} has started this process; use only one of the two"
        )
    return NetworkLab(hosts, tuple(word for pair in given.items() for word in pair))


def lab_options(network: "Network") -> list[str]:
    """Return the command-line options that create a lab with the hosts and links of `network`."""
    options = ["--netlab", str(network.hosts)]
    for option, value, scale, unit in (
        ("--rate", network.rate_bit_s, 1e-6, "mbit"),
        ("--latency", network.latency_s, 1e3, "ms"),
        ("--jitter", network.jitter_s, 1e3, "ms"),
        ("--loss", network.loss, 100, "%"),
    ):
        if value is not None:
            options += [option, f"{value * scale:.12g}{unit}"]
    for key, rows in network.matrices.items():
        options += ["--rate" if key == "rates" else "--latency", json.dumps(rows, separators=(",", ":"))]
    return options


def current_lab_options() -> str:
    """Return the options of the lab that this rank runs in, with a leading space; empty outside a lab."""
    from decentral.experiment.results.run_folder import read_network

    network = read_network()
    return "" if network is None else f" {shlex.join(lab_options(network))}"


def _run_lab(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run the lab until it has removed itself, forwarding signals to it, and return its exit code."""
    with collect_signals(_FORWARDED_SIGNALS) as received:
        process = subprocess.Popen(
            command, env={**os.environ, **environment}, start_new_session=True, preexec_fn=end_with_parent
        )
        # On a signal the lab stops its ranks and removes itself. Its own session keeps Ctrl-C from reaching it twice.
        while (code := process.poll()) is None:
            if received:
                process.send_signal(received.pop())
            sleep(_POLL_INTERVAL_S)
        return code
