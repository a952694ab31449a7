"""Run the checks of `decentral doctor` in other processes, for a limited time, since they may hang or crash."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple


class ProbeResult(NamedTuple):
    """The standard output of a command, and the reason for its failure, which is empty if it succeeded."""

    output: str = ""
    error: str = ""

    @property
    def facts(self) -> dict[str, Any]:
        """JSON object on the last line of the output; empty if there is none, or if the command failed."""
        if self.error or not self.output:
            return {}
        try:
            last_line = json.loads(self.output.splitlines()[-1])
        except ValueError:
            return {}
        return last_line if isinstance(last_line, dict) else {}


def run_command(command: Sequence[str], timeout_s: float, environment: Mapping[str, str] | None = None) -> ProbeResult:
    """Run a command in a new process group, and kill that group at the command's end or after the timeout.

    If the command cannot be started, fails or takes too long, the result's `error` says so.

    Args:
        environment: variables that are added to those of this process.
    """
    try:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            env=None if environment is None else {**os.environ, **environment},
            start_new_session=True,
        )
    except OSError as error:
        return ProbeResult(error=f"{command[0]}: {error.strerror}")
    try:
        stdout, stderr = process.communicate(timeout=timeout_s)
    except subprocess.TimeoutExpired:
        return ProbeResult(error=f"no answer within {timeout_s:.0f} s")
    finally:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        for pipe in (process.stdout, process.stderr):
            assert pipe is not None
            pipe.close()
    return ProbeResult(stdout, _describe_failure(process.returncode, stderr))


def run_probe(name: str, timeout_s: float = 60.0) -> ProbeResult:
    """Run the probe of this name from `probes.py` in a new Python process."""
    return run_command([sys.executable, "-m", "decentral.runtime.launch.checks.probes", name], timeout_s)


def _describe_failure(code: int, stderr: str) -> str:
    """Return why a command failed, from its return code and error output; an empty text if it succeeded."""
    if code == 0:
        return ""
    if code < 0:
        return f"terminated by {signal.Signals(-code).name}"
    lines = [line.strip() for line in stderr.splitlines() if line.strip()]
    return lines[-1][:200] if lines else f"exit code {code}"
