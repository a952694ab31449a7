"""Polls, signals and ends the processes of a supervisor's ranks.

Each process has its own `PContext` of torch's launcher, and leads a process group with all that it starts. The
supervisor calls these functions in its main thread, where torch's handlers turn a signal into a `SignalException`.
"""

import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from time import monotonic, sleep

from torch.distributed.elastic.multiprocessing import PContext, SignalException
from torch.distributed.elastic.multiprocessing.api import RunProcsResult

from decentral.runtime.launch.launchers.torchrun import JobOutcome
from decentral.runtime.launch.process_settings import collect_signals

END_S = 30
"""Seconds that ranks have to exit after a signal, before they are killed."""
_CAUGHT_BY_TORCH = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT
_SIGNALS_BEHIND_SHELL = {128 + number: number for number in (signal.SIGKILL, signal.SIGSEGV, signal.SIGABRT)}
"""Signals, by the exit code with which a shell script says that the signal has ended its program."""


def poll_rank(context: PContext) -> RunProcsResult | None:
    """Return how a rank's process has ended, or None if it still runs."""
    with collect_signals(_CAUGHT_BY_TORCH) as received:  # an exception within `Popen.poll` can leave it locked for ever
        result = context.wait(0)
    for number in received:
        signal.raise_signal(number)
    return result


def signal_rank(context: PContext, signal_number: int) -> None:
    """Send a signal to a rank's process and to all processes that it has started."""
    for pid in context.pids().values():
        with suppress(ProcessLookupError, PermissionError):  # macOS raises the second for a process that has ended
            os.killpg(pid, signal_number)


def end_processes(
    contexts: Sequence[PContext], signal_number: int, poll_every_s: float, patience_s: float | None = None
) -> None:
    """Send a signal to the processes of ranks, wait up to `patience_s` or `END_S` for their exit, and kill the rest."""
    for context in contexts:  # all at once, and only once: a second signal would disturb their exit
        signal_rank(context, signal_number)
        signal_rank(context, signal.SIGCONT)  # a stopped process would not see the first
    deadline = monotonic() + (patience_s or END_S)
    while contexts and monotonic() < deadline:
        with suppress(SignalException):  # the launcher may end the job at the same time
            contexts = [context for context in contexts if poll_rank(context) is None]
            sleep(poll_every_s)
    for context in contexts:
        context.close(signal.SIGKILL)


def undo_shell_code(exit_code: int) -> int:
    """Return an exit code as it would be without a shell script around the program: negative for a fatal signal."""
    if exit_code in _SIGNALS_BEHIND_SHELL:
        return -_SIGNALS_BEHIND_SHELL[exit_code]
    return exit_code


def describe_signal(signal_number: int) -> JobOutcome:
    """Return the outcome of a job whose supervisor was ended by a signal."""
    return JobOutcome(128 + signal_number, f"terminated by {signal.Signals(signal_number).name}", is_reported=False)
