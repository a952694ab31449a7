"""Runs the user's command once, watches its output, and ends it when it has reached the target."""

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
from decentral.experiment.scripts.machine_load import MachineLoad
from decentral.experiment.scripts.rank_logs import RunLogs, Sighting, find_arrival
from decentral.experiment.scripts.target import Target
from decentral.integrations.loop.measurement.step_log import STOP_FILE
from decentral.runtime.launch.process_settings import end_with_parent

LOG_FILE = "output.log"
LOOK_S = 0.1
SETTLE_S = 1.0
"""Seconds for which the target must stay reached, since other ranks may report a moment later."""
HINT_S = 60.0
"""Seconds after which a line says that the script has not called `decentral.wrap`; it may never end by itself."""
END_S = 10.0
"""Seconds that an interrupted command has to end."""
_ERROR = re.compile(r"(?:\[(?:rank|default) ?\d+\]:? ?)?((?:\w+\.)*\w*(?:Error|Exception)\b.*)")
_OWN_ERROR = "decentral: "
_OF_LAUNCHERS = ("ChildFailedError", "SignalException")


@dataclass
class Outcome:
    """How a run has ended.

    Attributes:
        error: what its output says of a failure; None if it ended well.
        printed: by `time()`, the values that the target's pattern found in the output.
        other_cores: cores that other programs kept busy on average; None if not known.
    """

    error: str | None = None
    printed: list[Sighting] = field(default_factory=list)
    other_cores: float | None = None


def run_command(
    command: Sequence[str],
    variables: Mapping[str, str],
    folder: Path,
    target: Target | None,
    log: Callable[[str], None] = lambda _: None,
) -> Outcome:
    """Run a command to its end.

    Args:
        variables: environment variables beside those of this process.
        folder: for its output, and in which its ranks write.
        log: called with a line if the command does not train.

    Raises:
        ConfigError: there is no such program.
        KeyboardInterrupt: the user has interrupted it; it has ended then.
    """
    outcome = Outcome()
    load = MachineLoad()
    # The folder of this Python comes last, for a torchrun beside it whose environment is not activated.
    path = os.pathsep.join([os.environ.get("PATH", os.defpath), str(Path(sys.executable).parent)])
    environment = {**os.environ, "PYTHONUNBUFFERED": "1", "PATH": path, **variables}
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
        _end(process)
        raise
    finally:
        reader.join(timeout=END_S)
    if process.returncode:
        outcome.error = describe_failure(folder / LOG_FILE, process.returncode)
    outcome.other_cores = load.count_other_cores()
    return outcome


def _read_output(stream: IO[str], path: Path, target: Target | None, printed: list[Sighting]) -> None:
    """Write the output to a file as it comes, and look for the target's number."""
    with path.open("w", encoding="utf-8") as log:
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
                log(f"no call of decentral.wrap in {HINT_S:g} s, so nothing is measured yet; see {folder / LOG_FILE}")
        if target is None:
            continue
        logs = RunLogs.read(folder)
        if find_arrival(logs.list_values(target, tuple(outcome.printed)), target) is None:
            reached_at = None
        elif reached_at is None:
            reached_at = monotonic()
        elif monotonic() - reached_at > SETTLE_S:
            (folder / STOP_FILE).touch()


def _end(process: subprocess.Popen[str]) -> None:
    """End a command and all that it has started: launchers pass the first signal on to their ranks."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        with suppress(ProcessLookupError):
            os.killpg(process.pid, number)
        with suppress(subprocess.TimeoutExpired):
            process.wait(timeout=END_S)
            if number == signal.SIGKILL:
                return


def describe_failure(path: Path, code: int) -> str:
    """Return the line of a command's output that says why it has failed, with its exit code."""
    lines = [line.strip() for line in path.read_text(encoding="utf-8", errors="replace").splitlines()]
    lines = [line for line in lines if line and not any(name in line for name in _OF_LAUNCHERS)]
    errors = [found[1] for line in lines if (found := _ERROR.fullmatch(line))]
    # Notices look like our errors, and come before them.
    own_errors = [line.removeprefix(_OWN_ERROR) for line in lines if line.startswith(_OWN_ERROR)]
    how = f"signal {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"
    return f"{next(iter([*errors, *own_errors[-1:], *lines[-1:]]), 'it printed nothing')} ({how})"
