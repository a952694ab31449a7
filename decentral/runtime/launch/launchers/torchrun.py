"""Start the ranks of a job on this machine with torchrun's launcher, and find out how they ended.

The parent process calls `start_ranks`. A rank that fails calls `write_error_file`, from which the parent learns why.
"""

import json
import os
import signal
import sys
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from time import time
from types import FrameType
from typing import NamedTuple

from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure
from torch.distributed.launcher.api import LaunchConfig, elastic_launch

from decentral.errors import INTERRUPTED, LostNeighborError
from decentral.runtime.atomic_write import replace_atomically
from decentral.runtime.events import disable_logging
from decentral.runtime.launch.process_settings import CHECKPOINT_S, use_environment
from decentral.runtime.launch.rendezvous.stores import StoreAddress, host_store
from decentral.runtime.transport.tcp.addresses import LOOPBACK

_STORE_TIMEOUT_S = 60.0
SHUTDOWN_VARIABLE = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
"""After how many seconds torchrun kills the ranks to which it has passed on a signal; its default is 30."""


class JobOutcome(NamedTuple):
    """Exit code of a job, the reason, and whether a rank has already reported the reason."""

    code: int
    reason: str = ""
    is_reported: bool = True


def start_ranks(nproc: int, arguments: Sequence[str], environment: Mapping[str, str]) -> JobOutcome:
    """Run `python -m decentral ARGUMENTS` as `nproc` ranks on this machine and wait for their end."""
    environment = {SHUTDOWN_VARIABLE: os.environ.get(SHUTDOWN_VARIABLE, str(CHECKPOINT_S)), **environment}
    # Without torchrun's own messages: the ranks report their errors themselves.
    with disable_logging(), use_environment(environment), TemporaryDirectory(prefix="decentral-") as logs:
        return _launch_ranks(nproc, arguments, logs)


def _launch_ranks(nproc: int, arguments: Sequence[str], logs: str) -> JobOutcome:
    # torchrun reuses a store that this process already hosts at the port. A store of its own would listen on all
    # interfaces, and not only on loopback.
    store = host_store(StoreAddress(LOOPBACK, LOOPBACK), _STORE_TIMEOUT_S)
    config = LaunchConfig(
        min_nodes=1,
        max_nodes=1,
        nproc_per_node=nproc,
        run_id=f"decentral-{os.getpid()}",
        rdzv_backend="static",
        rdzv_endpoint=f"{LOOPBACK}:{store.port}",
        rdzv_configs={"rank": 0},
        max_restarts=0,
        local_addr=LOOPBACK,
        logs_specs=DefaultLogsSpecs(log_dir=logs),
    )
    signal.signal(signal.SIGUSR1, forward_signal)
    try:
        elastic_launch(config, sys.executable)("-m", "decentral", *arguments)
    except ChildFailedError as error:
        return explain_failures(error.failures)
    except SignalException as error:
        return JobOutcome(128 + error.sigval, f"terminated by {signal.Signals(error.sigval).name}", is_reported=False)
    except KeyboardInterrupt:
        return JobOutcome(INTERRUPTED, "interrupted", is_reported=False)
    return JobOutcome(0)


class RankOutcome(NamedTuple):
    """Return code of one rank (negative: the signal), when it ended, and the file with its error."""

    code: int
    ended_s: float
    error_file: Path


def combine_outcomes(ranks: Mapping[int, RankOutcome]) -> JobOutcome:
    """Return the outcome of a job whose ranks were not started by torchrun."""
    failures = {}
    for rank, outcome in ranks.items():
        if outcome.code:
            failures[rank] = ProcessFailure(rank, pid=0, exitcode=outcome.code, error_file=str(outcome.error_file))
            failures[rank].timestamp = round(1e3 * outcome.ended_s)
    return explain_failures(failures) if failures else JobOutcome(0)


def forward_signal(number: int, frame: FrameType | None) -> None:  # noqa: ARG001
    """Signal handler that forwards the signal to each child process that has a handler for it.

    Ranks that have not set their handler yet are skipped, since the signal would end them.
    """
    pid = os.getpid()
    try:
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except OSError:  # only Linux has /proc
        name = signal.Signals(number).name
        warnings.warn(f"{name} cannot be forwarded on this system; send it to the ranks themselves", stacklevel=1)
        return
    for child in children:
        with suppress(OSError):  # the child may have ended
            status = Path(f"/proc/{child}/status").read_text()
            caught_mask = next(int(line.split()[1], 16) for line in status.splitlines() if line.startswith("SigCgt:"))
            if caught_mask & (1 << (number - 1)):
                os.kill(int(child), number)


def write_error_file(reason: str, *, of_user_code: bool = False) -> None:
    """Write why this rank ends to the file that torchrun's launcher reads; do nothing under other launchers.

    Args:
        of_user_code: whether to write the reason in the format that torch uses for exceptions. With the plain format,
            the command torchrun prints warnings.
    """
    if path := os.environ.get("TORCHELASTIC_ERROR_FILE"):
        now = int(time())
        extra = {"py_callstack": reason, "timestamp": str(now)}
        message = {"message": reason, "extraInfo": extra} if of_user_code else reason
        content = {"message": message, "timestamp": now}
        # The launcher may end this rank while it writes. The launcher copes with a missing file, but not a partial one.
        with suppress(OSError), replace_atomically(Path(path)) as temporary:
            temporary.write_text(json.dumps(content), encoding="utf-8")


def explain_failures(failures: Mapping[int, ProcessFailure]) -> JobOutcome:
    """Return the outcome of a job with failed ranks, taken from the earliest failure that no other rank caused."""
    # Once a rank has failed, torchrun ends the others with SIGTERM: they are not the cause.
    causes = {rank: failure for rank, failure in failures.items() if failure.exitcode != -signal.SIGTERM} or failures
    rank, first = min(causes.items(), key=lambda item: (_estimate_order(item[1]), item[0]))
    if first.exitcode >= 0:
        return JobOutcome(first.exitcode, first.message)
    if -first.exitcode == signal.SIGINT:
        return JobOutcome(INTERRUPTED, "interrupted", is_reported=False)
    name = signal.Signals(-first.exitcode).name
    reason = f"node {rank} was terminated by {name}; the others were stopped"
    return JobOutcome(LostNeighborError.exit_code, reason, is_reported=False)


def _estimate_order(failure: ProcessFailure) -> float:
    """Return a failure's timestamp; a kill comes before the errors of the same second and of the one before.

    torchrun stamps a kill when it notices it, in whole seconds. By then, a neighbor may have written its own error.
    """
    return failure.timestamp - (1.5 if failure.exitcode == -signal.SIGKILL else 0.0)
