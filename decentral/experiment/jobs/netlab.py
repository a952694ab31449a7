"""`--netlab HOSTS`: run a command's ranks on the hosts of `launch/netlab`, which is a separate program."""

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
    """A network lab to be created.

    Args:
        hosts: number of hosts, one per node.
        options: options of `launch/netlab` that describe its links.
    """

    hosts: int
    options: tuple[str, ...]

    def check(self, nodes: int) -> None:
        """Check that the lab fits the experiment and can be created here, without creating it.

        Raises:
            ConfigError: the number of hosts is not that of nodes, or the lab rejects an option.
            MissingEnvironmentError: not root, or a program or a part of the kernel is missing.
        """
        if self.hosts != nodes:
            raise ConfigError(
                f"--netlab {self.hosts} for nodes: {nodes}; one host is one node, so use --netlab {nodes} "
                f"or -s nodes={self.hosts}"
            )
        command = [*self._command(), "--dry-run", "--", "true"]
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode:
            known = {error.exit_code: error for error in (ConfigError, MissingEnvironmentError)}
            error_lines = done.stderr.strip().splitlines()
            raise known.get(done.returncode, DecentralError)(
                error_lines[-1].removeprefix("netlab: ") if error_lines else "no lab"
            )

    def start(self, arguments: Sequence[str], environment: Mapping[str, str]) -> "JobOutcome":
        """Run `python -m decentral ARGUMENTS` as one rank per host and wait for their end."""
        from decentral.runtime.launch.launchers.torchrun import JobOutcome, RankOutcome, combine_outcomes

        with TemporaryDirectory(prefix="decentral-") as folder:
            report = Path(folder) / "report.json"
            error_file = f"TORCHELASTIC_ERROR_FILE={folder}/{{host}}.json"
            options = ["--prefix", "none", "--end-together", "--report", str(report), "--env", error_file]
            program = [sys.executable, "-m", "decentral", *arguments]
            code = _run_lab([*self._command(), *options, "--", *program], environment)
            if report.exists():
                ranks = {
                    one["host"]: RankOutcome(one["code"], one["ended_s"], Path(folder) / f"{one['host']}.json")
                    for one in json.loads(report.read_text())
                }
                return combine_outcomes(ranks)
        if code == INTERRUPTED:
            return JobOutcome(code, "interrupted", is_reported=False)
        if code > 128:
            return JobOutcome(code, f"ended by {signal.Signals(code - 128).name}", is_reported=False)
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
        raise ConfigError(f"--netlab starts its own ranks, and {this.launcher} has started this one; use one of them")
    return NetworkLab(hosts, tuple(word for pair in given.items() for word in pair))


def lab_options(network: "Network") -> list[str]:
    """Return the command-line options that create this lab."""
    options = ["--netlab", str(network.hosts)]
    for option, value, scale, unit in (
        ("--rate", network.rate_bit_s, 1e-6, "mbit"),
        ("--latency", network.latency_s, 1e3, "ms"),
        ("--jitter", network.jitter_s, 1e3, "ms"),
        ("--loss", network.loss, 100, "%"),
    ):
        options += [] if value is None else [option, f"{value * scale:.12g}{unit}"]
    for key, rows in network.matrices.items():
        options += ["--rate" if key == "rates" else "--latency", json.dumps(rows, separators=(",", ":"))]
    return options


def current_lab_options() -> str:
    """Return the options of the lab that this rank runs in, with a leading space; empty outside a lab."""
    from decentral.experiment.results.run_folder import read_network

    return "" if (found := read_network()) is None else f" {shlex.join(lab_options(found))}"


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
