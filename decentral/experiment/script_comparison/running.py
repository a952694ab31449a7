"""Runs the user's command once, and asks its ranks to stop when they have reached the target.

The calling thread polls the ranks' logs, while a second thread copies the command's output to a file.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from threading import Thread
from time import monotonic, sleep, time
from typing import IO

from decentral.errors import ConfigError
from decentral.experiment.script_comparison.rank_logs import RunLogs, TimedValue, find_arrival
from decentral.experiment.script_comparison.target import Target
from decentral.integrations.loop.measurement.step_log import SITE_FOLDER, STOP_FILE
from decentral.runtime.launch.launch_order import build_order_variables
from decentral.runtime.launch.process_settings import end_with_parent

LOG_FILE = "output.log"
LOOK_S = 0.1
"""Seconds between two polls of a running command."""
SETTLE_S = 1.0
"""Seconds for which the target must stay reached, since other ranks may report a moment later."""
HINT_S = 60.0
"""Seconds after which the user is told if the script has not begun to train, since it may never end."""
END_S = 10.0
"""Seconds that an interrupted command gets to end after each signal."""
_PYTHON_ERROR = re.compile(r"(?:\[(?:rank|default) ?\d+\]:? ?)?((?:\w+\.)*\w*(?:Error|Exception)\b.*)")
_DECENTRAL_PREFIX = "decentral: "
_LAUNCHER_ERRORS = ("ChildFailedError", "SignalException")
"""Errors by which a launcher says that a rank has failed, but not why."""


@dataclass
class Outcome:
    """How a run has ended.

    Attributes:
        error: the cause of its failure, taken from its output; None if it succeeded.
        printed: (`time()`, value) for each match of the target's pattern in the output.
    """

    error: str | None = None
    printed: list[TimedValue] = field(default_factory=list)


def run_command(
    command: Sequence[str],
    variables: Mapping[str, str],
    folder: Path,
    target: Target | None,
    log: Callable[[str], None] = lambda _: None,
) -> Outcome:
    """Run a command until it ends.

    Args:
        variables: environment variables to add to those of this process.
        folder: folder for the command's output and for the logs of its ranks.
        target: the value at which the ranks are asked to stop; None to let them run.
        log: called with a hint if the command does not begin to train.

    Raises:
        ConfigError: there is no such program.
        KeyboardInterrupt: the user has interrupted the run; the command has been ended.
    """
    outcome = Outcome()
    # The folder of this Python comes last, for a torchrun beside it whose environment is not activated.
    path = os.pathsep.join([os.environ.get("PATH", os.defpath), str(Path(sys.executable).parent)])
    environment = {**os.environ, "PYTHONUNBUFFERED": "1", "PATH": path, **build_order_variables(), **variables}
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, [str(SITE_FOLDER), os.environ.get("PYTHONPATH")]))
    try:
        process = subprocess.Popen(
            command,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            start_new_session=True,  # so that all of its processes can be ended together
            preexec_fn=end_with_parent,
        )
    except OSError as error:
        raise ConfigError(
            f"{command[0]} cannot be started: {error.strerror}; give the command as in a shell"
        ) from error
    assert process.stdout is not None
    reader = Thread(target=_read_output, args=(process.stdout, folder / LOG_FILE, target, outcome.printed), daemon=True)
    reader.start()
    try:
        _watch(process, folder, target, outcome, log)
    except BaseException:
        _terminate(process)
        raise
    finally:
        reader.join(timeout=END_S)
    if process.returncode:
        outcome.error = describe_failure(folder / LOG_FILE, process.returncode)
    return outcome


def _read_output(stream: IO[str], path: Path, target: Target | None, printed: list[TimedValue]) -> None:
    """Copy the output to a file as it comes, and append the matches of the target's pattern to `printed`."""
    # After an error the stream is closed, or the script would wait for ever once its pipe is full.
    with stream, path.open("w", encoding="utf-8") as log:
        for line in stream:
            at = time()
            log.write(line)
            log.flush()
            if target is not None and (value := target.search(line)) is not None:
                printed.append((at, value))


def _watch(
    process: subprocess.Popen[str], folder: Path, target: Target | None, outcome: Outcome, log: Callable[[str], None]
) -> None:
    """Wait for the end of a run, and ask its ranks to end once they have reached the target."""
    reached_at: float | None = None
    hint_at = monotonic() + HINT_S
    while process.poll() is None:
        sleep(LOOK_S)
        if monotonic() > hint_at:
            hint_at = inf
            if not RunLogs.read(folder).method:
                log(
                    f"decentral.wrap was not called within {HINT_S:g} s, and no DDP has run, so nothing is measured "
                    f"yet; see {folder / LOG_FILE}"
                )
        if target is None:
            continue
        logs = RunLogs.read(folder)
        if find_arrival(logs.list_values(target, tuple(outcome.printed)), target) is None:
            reached_at = None
        elif reached_at is None:
            reached_at = monotonic()
        elif monotonic() - reached_at > SETTLE_S:
            (folder / STOP_FILE).touch()


def _terminate(process: subprocess.Popen[str]) -> None:
    """End a command and all that it has started.

    SIGTERM comes first, so that a launcher can pass it on to its ranks. SIGKILL always follows, for what is left of the
    process group.
    """
    for number in (signal.SIGTERM, signal.SIGKILL):
        with suppress(ProcessLookupError):
            os.killpg(process.pid, number)
        with suppress(subprocess.TimeoutExpired):
            process.wait(timeout=END_S)


def describe_failure(path: Path, code: int) -> str:
    """Return the line of a command's output that says why it has failed, with its exit code."""
    lines = [line.strip() for line in path.read_text(encoding="utf-8", errors="replace").splitlines()]
    lines = [line for line in lines if line and not any(name in line for name in _LAUNCHER_ERRORS)]
    python_errors = [match[1] for match in map(_PYTHON_ERROR.fullmatch, lines) if match]
    messages = [line.removeprefix(_DECENTRAL_PREFIX) for line in lines if line.startswith(_DECENTRAL_PREFIX)]
    if python_errors:
        cause = python_errors[0]
    elif messages:
        cause = messages[-1]  # notices have the same prefix as our errors, and come before them
    elif lines:
        cause = lines[-1]
    else:
        cause = "it printed nothing"
    status = f"signal {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"
    return f"{cause} ({status})"
