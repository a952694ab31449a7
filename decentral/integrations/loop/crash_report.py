"""Reports whose error ended a script's job: that rank prints its traceback, and each other rank prints one line.

An error of decentral has no traceback, and gives the rank its exit code.

`decentral.init` installs a `CrashReport` as `sys.excepthook` in jobs of several ranks. Under `decentral supervise`,
only the first rank of a host that has an error prints it, and tells the supervisors to end the job.
"""

import os
import sys
import traceback
from collections.abc import Callable
from time import sleep
from types import TracebackType
from typing import Any

from decentral.errors import INTERRUPTED, DecentralError, LostNeighborError
from decentral.integrations.loop.steps.progress import ScriptProgress
from decentral.integrations.mistakes import (
    describe_error,
    exit_with,
    is_interactive,
    print_error,
    print_line,
    print_text,
)
from decentral.runtime.coordination.ending import Cause
from decentral.runtime.health.own_trouble import summarize_error
from decentral.runtime.launch.launchers.detection import SUPERVISED_SCRIPT
from decentral.runtime.launch.launchers.torchrun import write_error_file
from decentral.runtime.launch.nodes.counting import name_rank
from decentral.runtime.launch.world import World
from decentral.runtime.transport.link_errors import BrokenCollectiveError, describe_connection_error, find_broken_link

LINGER_S = 5.0
"""Seconds that a rank delays its exit after losing another rank, so that the launcher blames the rank that failed."""
NO_MODULE = "decentral.wrap returns the model itself, without DDP around it; write `model` in place of `model.module`"


class CrashReport:
    """Prints the errors that nobody catches, in place of Python, until it is closed."""

    def __init__(self, world: World, progress: ScriptProgress, is_wrapped: Callable[[Any], bool]) -> None:
        self._is_wrapped = is_wrapped
        self._world = world
        self._progress = progress
        self._name = name_rank(world.job.rank, world.ranks.size)
        self._ending = world.open_ending()
        self._is_supervised = SUPERVISED_SCRIPT in os.environ
        self._hook = self._report
        self._previous_hook = sys.excepthook
        sys.excepthook = self._hook

    def _report(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if isinstance(error, AttributeError) and error.name == "module" and self._is_wrapped(error.obj):
            error.add_note(NO_MODULE)
        if isinstance(error, RuntimeError):  # as torch's groups raise it, if another rank of this node has died
            self._world.ranks.before_failure()
        if isinstance(error, RuntimeError) and (how := describe_connection_error(error)) is not None:
            # torch's collectives, such as those of DDP, do not know why another rank has gone.
            error = self._explain_lost_collective(how, is_ours=find_broken_link(error) is not None) or error
        if self._is_supervised:
            raise SystemExit(self._report_to_supervisor(error))  # Python's own exit code would be 1 for all errors
        if isinstance(error, DecentralError) and not is_interactive():
            self._report_briefly(error)
            exit_with(error.exit_code)
        if (mpi_context := self._world.job.mpi_context) is not None:
            mpi_context.abort_at_exit()
        if not isinstance(error, Exception):
            self._previous_hook(kind, error, trace)
            return
        summary = summarize_error(error)
        if not self._report_own_trouble(error):
            self._end_job(1, summary)
        write_error_file(summary, of_user_code=True)
        self._print(error)

    def _report_briefly(self, error: DecentralError) -> None:
        if not isinstance(error, LostNeighborError):
            print_error(error)  # first, since launchers end all ranks once one has learned of the end
            if not self._report_own_trouble(error):
                self._end_job(error.exit_code, describe_error(error))
            return
        if not isinstance(error, BrokenCollectiveError) or self._ending.claim_report(error.exit_code):
            print_line(describe_error(error))
        sleep(LINGER_S)  # launchers end the other ranks once the first has failed

    def _explain_lost_collective(self, how: str, *, is_ours: bool) -> LostNeighborError | None:
        """Return why a collective has failed; None if it is the script's own, which its traceback then shows."""
        if (failure := self._ending.find_failure()) is not None:
            return LostNeighborError(f"node {self._world.rank} is stopping because {failure.text}")
        lost = LostNeighborError(f"{self._name} lost another node: {how}")
        return self._progress.explain_lost_collective(lost) or (lost if is_ours else None)

    def _end_job(self, code: int, summary: str) -> None:
        self._ending.decide(Cause(code, f"{self._name} failed: {summary}", self._world.job.rank))

    def _report_to_supervisor(self, error: BaseException) -> int:
        """Print an error unless another process was first, end the job if it must, and return the exit code."""
        if isinstance(error, KeyboardInterrupt):
            return INTERRUPTED
        code = error.exit_code if isinstance(error, DecentralError) else 1
        summary = describe_error(error) if isinstance(error, DecentralError) else summarize_error(error)
        write_error_file(summary)
        if self._goes_on_without_node(error):
            self._print(error)
            return code
        if isinstance(error, LostNeighborError) and not isinstance(error, BrokenCollectiveError):
            sleep(LINGER_S)  # the supervisor of the lost rank knows more, and ends this one
        if self._ending.claim_report(code):
            self._print(error)
            self._end_job(code, summary)  # now, since the script's threads may keep this process alive
        else:
            sleep(LINGER_S)  # so that the first rank is not stopped before it has printed
        return code

    def _report_own_trouble(self, error: BaseException) -> bool:  # noqa: ARG002
        """Tell the supervisor if the job goes on after this error of one host, and return whether it does."""
        return False

    def _goes_on_without_node(self, error: BaseException) -> bool:  # noqa: ARG002
        """Return whether a supervised job goes on after this error, since it concerns this node alone."""
        return False

    def _print(self, error: BaseException) -> None:
        """Print the line of an error of decentral, or another's traceback with the rank before each line."""
        if isinstance(error, DecentralError):
            print_line(describe_error(error))
            return
        lines = "".join(traceback.format_exception(error)).splitlines()
        print_text("".join(f"[rank {self._world.job.rank}] {line}\n" for line in lines))

    def close(self) -> None:
        """Let Python print errors again."""
        if sys.excepthook is self._hook:
            sys.excepthook = self._previous_hook
