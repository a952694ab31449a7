"""Run ranks as children of a supervisor, so that the failure of one stops no other, and start them again.

`decentral train` and `decentral supervise` supervise all ranks. Under another launcher, each process that it starts
supervises one, so the launcher sees no failure; and so does `decentral join`. torchrun's launcher stops all ranks of a
host when one fails, so each rank gets its own context of that launcher.
"""

import os
import signal
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path
from socket import gethostname
from tempfile import TemporaryDirectory
from time import monotonic, sleep

from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, PContext, SignalException, start_processes
from torch.distributed.elastic.multiprocessing.api import RunProcsResult
from torch.distributed.elastic.multiprocessing.errors import ProcessFailure

from decentral.errors import DivergedError, LostNeighborError, PreemptedError
from decentral.runtime.events import disable_logging
from decentral.runtime.launch.launchers.detection import RETURNS
from decentral.runtime.launch.launchers.torchrun import JobOutcome, explain_failures, forward_signal
from decentral.runtime.launch.nodes.counting import list_ranks, name_rank
from decentral.runtime.launch.nodes.lifeline import ENDED_WITH_NODE
from decentral.runtime.launch.process_settings import collect_signals, use_environment
from decentral.runtime.launch.supervision.first_fault import has_reported
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.supervision.places import Claims, count_places
from decentral.runtime.launch.supervision.roster import Roster
from decentral.runtime.transport.survival.liveness import Liveness, are_all_linked, read_ranks_per_node, was_linked
from decentral.runtime.transport.tcp.addresses import Address

LOOK_EVERY_S, FOLLOW_EVERY_S = 0.05, 0.25
"""Seconds between two looks at the own ranks, and at what the other supervisors say."""
REFUSALS_EVERY_S = 60.0
"""Seconds between two lines about strangers, who could otherwise fill the log."""
END_S = 30
"""Time that ranks have to exit after a signal."""
NO_SURVIVAL = 'the others were stopped; they go on if the script calls decentral.init({"survive": True})'
_CAUGHT_BY_TORCH = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT
_TOO_EARLY = "before all nodes were linked, so the others were stopped"
_WITH_NODE = "ended with another rank of its node"
_LOSSES = {
    DivergedError.exit_code: "diverged",
    LostNeighborError.exit_code: "could not come back",
    ENDED_WITH_NODE: _WITH_NODE,
}
_SIGNALS_BEHIND_SHELL = {128 + number: number for number in (signal.SIGKILL, signal.SIGSEGV, signal.SIGABRT)}
"""By the exit code with which a shell script says that the signal has ended its program."""

Notify = Callable[[str], None]
Disturb = Callable[[Mapping[int, int]], None]
"""Called with the process ids of the ranks that take part in the run, by rank."""


class Supervisor:
    """Runs some ranks of a job, which end independently of each other.

    Args:
        size: number of ranks that the launcher or the experiment declares.
        notify: called with a line for each node that is lost or started again.
        restarts: how often the process of each node is started again.
        disturb: called many times a second, to injure the job on purpose.
        stays: whether to wait for the job's outcome after the loss of all own ranks, since a launcher would take a
            failure for that of the job. The first supervisor waits too, unless its host is in trouble.
        advice: how the user can bring back a lost node, said at once; empty if that is not possible.
        on_end: called with the outcome as soon as it is known.

    Attributes:
        on_linked: called once all ranks are linked, with addresses at which the job answers.
        finished_host: one on which a rank has trained to the end; empty as long as none is known.
    """

    def __init__(
        self,
        job: JobStore,
        size: int,
        notify: Notify,
        restarts: int = 0,
        disturb: Disturb | None = None,
        *,
        stays: bool = False,
        advice: str = "",
        on_end: Callable[[JobOutcome], None] = lambda _: None,
    ) -> None:
        self._job = job
        self._store = job.store
        self._declared = size
        self._notify = notify
        self._claims = Claims(job)
        self._ends_job = job.is_first  # until its host has trouble
        self._max_restarts = restarts
        self._disturb = disturb
        self._stays = stays
        self._advice = advice
        self._liveness = Liveness(job.store)
        self._roster = Roster(job.store)
        self._on_end = on_end
        self._restarts: dict[int, int] = {}  # left, for each own rank
        self._variables: dict[int, Mapping[str, str]] = {}
        self._replaced: dict[int, int] = {}  # by rank that comes to the running job, its version before that
        self._running: dict[int, PContext] = {}
        self._lost: dict[int, str] = {}  # by lost rank, what ended it and when
        self._causes: dict[int, ProcessFailure] = {}  # of lost ranks that have said why
        self._are_linked = False
        self._refusals = 0
        self.finished_host = ""
        self.on_linked: Callable[[list[Address]], None] = lambda _: None
        self._followed_at = -inf
        self._over_at = inf
        self._refusals_due_at = -inf

    @property
    def _size(self) -> int:
        return count_places(self._store, self._declared)

    def was_claimed(self, rank: int) -> bool:
        """Whether some supervisor has run a rank, and may come back for it."""
        return self._claims.was_claimed(rank)

    def claim(self, ranks: Collection[int], local_rank: Callable[[int], int | None] = lambda rank: rank) -> int | None:
        """Take on one of some ranks that nobody runs, and return it; None if there is none.

        Args:
            local_rank: returns its number on this host, if that is known.
        """
        if (rank := self._claims.claim(ranks)) is not None:
            self._restarts[rank] = self._max_restarts
            self._variables[rank] = {} if (number := local_rank(rank)) is None else {"LOCAL_RANK": str(number)}
        return rank

    def run(self, arguments: Sequence[str], environment: Mapping[str, str]) -> JobOutcome:
        """Run `python -m decentral ARGUMENTS` as the claimed ranks, and wait until each has ended."""
        return self.run_command([sys.executable, "-m", "decentral", *arguments], environment)

    def run_command(self, command: Sequence[str], environment: Mapping[str, str]) -> JobOutcome:
        """Run a command as the claimed ranks, and wait until each has ended."""
        signal.signal(signal.SIGUSR1, forward_signal)
        # Without torch's own messages: the ranks report their errors themselves.
        with disable_logging(), use_environment(environment), TemporaryDirectory(prefix="decentral-") as logs:
            try:
                with self.run_ranks(command, Path(logs)):
                    return self.wait()
            except SignalException as error:
                return _describe_signal(error.sigval)

    @contextmanager
    def run_ranks(self, command: Sequence[str], logs: Path) -> Iterator[None]:
        """Run a command on all ranks; at the end of the block, stop the rest with the signal that ended it, if any."""
        self._began = monotonic()
        self._command = command
        self._logs = logs
        number = signal.SIGTERM
        leaving: list[int] = []
        try:
            for rank in self._restarts:
                self._begin(rank)
            yield
        except SignalException as error:
            number = error.sigval
            is_own_affair = number == signal.SIGINT and not self._job.endpoint.place.loopback
            if self._job.is_first and not is_own_affair:
                self._roster.end_job(_describe_signal(number))
            leaving = [*self._running]
            self._on_end(_describe_signal(number))
            raise
        finally:
            self._end([*self._running], number)
            for rank in leaving:
                self._liveness.declare_dead(rank)

    def _begin(self, rank: int) -> None:
        if was_linked(self._store, rank):
            self._liveness.declare_dead(rank)
            self._replaced[rank] = self._liveness.read_version(rank)
            self._roster.report_restart(rank, is_running=True)
        logs = self._logs / f"{rank}-{self._restarts[rank]}"
        logs.mkdir()
        variables = {**self._job.build_environment(rank, self._size), **self._variables[rank]}
        if rank in self._replaced:
            variables[RETURNS] = "1"
        self._running[rank] = self._start(self._command, variables, DefaultLogsSpecs(log_dir=str(logs)))

    def _start(self, command: Sequence[str], variables: dict[str, str], logs: DefaultLogsSpecs) -> PContext:
        return start_processes("decentral", command[0], {0: tuple(command[1:])}, {0: variables}, logs)

    def wait(self) -> JobOutcome:
        """Wait for the ranks. The job succeeds if at least one rank does, and it could go on without the others."""
        while (outcome := self._look()) is None:
            if self._disturb is not None:
                self._disturb(self._list_members())
            sleep(LOOK_EVERY_S)
        if self._ends_job:
            self._roster.end_job(outcome)
        self._on_end(outcome)
        for rank, how in sorted(self._lost.items()) if outcome.code == 0 else ():
            self._tell(rank, f"{how}; the others went on")
        return outcome

    def _look(self) -> JobOutcome | None:
        """Handle what has happened since the last call; return the outcome once this supervisor is done."""
        if monotonic() > self._followed_at + FOLLOW_EVERY_S and (outcome := self._follow_job()):
            return outcome
        for rank, context in [*self._running.items()]:
            if (result := _poll_rank(context)) is not None:
                del self._running[rank]
                if result.failures:  # its data loaders would keep its links open
                    _signal_rank(context, signal.SIGKILL)
                else:
                    self.finished_host = gethostname()
                if outcome := self._handle_exit(rank, result.failures.get(0)):
                    return outcome
        return None if self._running else self._conclude()

    def _follow_job(self) -> JobOutcome | None:
        """End the own ranks that are of no more use, and return the job's outcome if it has one."""
        self._followed_at = monotonic()
        self._give_up([*self._running.keys() & self._claims.pop_taken()], "was taken over by another process")
        if not self._are_linked and are_all_linked(self._store, self._size):
            self._are_linked = True
            self.on_linked(self._job.list_addresses())
        if (refusals := self._job.endpoint.refusals) > self._refusals and monotonic() > self._refusals_due_at:
            self._refusals = refusals
            self._refusals_due_at = monotonic() + REFUSALS_EVERY_S
            self._notify(f"refused a process that does not have the job's secret ({refusals} so far)")
        outcome = self._roster.read_outcome()  # first: the end of a late rank lets the first supervisor report success
        if self._roster.has_finished():
            self.finished_host = self._roster.read_finished_host()
            self._lost = {rank: how for rank, how in self._lost.items() if not self._roster.has_finished(rank)}
            self._end_late_ranks()
        return outcome

    def _end_late_ranks(self) -> None:
        """End the ranks that have not come back before all others finished."""
        is_dead = self._liveness.is_dead
        if all(map(is_dead, self._running)) and all(map(is_dead, self._claims.list_held(self._size))):
            self._over_at = min(self._over_at, monotonic())
            is_overdue = monotonic() > self._over_at + END_S  # one that was left out at the end may be saving its model
            late = [rank for rank in self._running if is_overdue or self._is_arriving(rank)]
            self._give_up(late, "was not back")

    def _conclude(self) -> JobOutcome | None:
        """Return the outcome when no own rank runs; None while there are ranks of others to wait for."""
        if not self._ends_job and not self._lost:
            return self._await_saver()
        if not self._ends_job and not self._stays:
            return self._explain_loss("the job goes on without it, if it is not over")
        if self._claims.list_held(self._size):
            return None
        if outcome := self._follow_job():
            return outcome
        if not self._roster.has_finished():
            return self._explain_loss("no node is left")
        return self._await_saver()

    def _await_saver(self) -> JobOutcome | None:
        """Return success, unless one rank alone is left to save the model: None while it runs, and then its outcome."""
        held = self._claims.list_held(self._size)  # first: a supervisor reports a rank's end before it releases it
        if (saver := self._roster.find_unfinished_saver()) is None:
            return JobOutcome(0)
        if saver in held:
            return None
        reason = f"{self._name(saver)} {self._lost.get(saver, 'was lost')}, when it alone was left to save the model"
        return JobOutcome(LostNeighborError.exit_code, reason, is_reported=False)

    def _list_members(self) -> dict[int, int]:
        """Return the process ids of the ranks that take part in the run."""
        if not are_all_linked(self._store, self._size):
            return {}
        return {
            rank: next(iter(context.pids().values()))
            for rank, context in self._running.items()
            if not self._liveness.is_dead(rank)
        }

    def _is_arriving(self, rank: int) -> bool:
        """Whether a rank's process was started for a running job, and has not taken part in it yet."""
        return self._replaced.get(rank) == self._liveness.read_version(rank)

    def _handle_exit(self, rank: int, failure: ProcessFailure | None) -> JobOutcome | None:
        """Return the job's outcome if the end of a rank ends it; None if it goes on."""
        outcome = None
        excuse = self._roster.read_leave_reason(rank)
        if excuse:
            outcome = self._handle_leave(rank, excuse, has_failed=failure is not None)
        elif failure is None:
            self._roster.report_finished(rank)
        else:
            outcome = self._handle_failure(rank, failure)
        if outcome is not None:
            self._roster.end_job(outcome)
        if rank not in self._running:
            self._release(rank)
        return outcome

    def _handle_leave(self, rank: int, excuse: str, *, has_failed: bool) -> JobOutcome | None:
        """Go on without a rank whose host is in trouble, or that has ended in a minority; it is not started again."""
        self._note_loss(rank, excuse)
        if not are_all_linked(self._store, self._size):
            return self._explain_loss(_TOO_EARLY)
        self._liveness.declare_dead(rank)
        if not has_failed:
            self._stays = True  # the job may yet succeed, on hosts that can be reached
        elif not self._stays and set(self._claims.list_held(self._size)) - self._restarts.keys():
            self._ends_job = False  # the user gets the host back, to mend it
        return None

    def _has_node_left(self, rank: int) -> bool:
        count = read_ranks_per_node(self._store)
        return any(map(self._roster.read_leave_reason, list_ranks([rank // count], count)))

    def _release(self, rank: int) -> None:
        if rank in self._replaced:
            self._roster.report_restart(rank, is_running=False)
        self._claims.release(rank)

    def _handle_failure(self, rank: int, failure: ProcessFailure) -> JobOutcome | None:
        if failure.exitcode == PreemptedError.exit_code and Path(failure.error_file).exists():
            failure.exitcode = -signal.SIGTERM  # after a checkpoint
        code = failure.exitcode = -_SIGNALS_BEHIND_SHELL.get(failure.exitcode, -failure.exitcode)
        self._note_loss(rank, f"was ended by {signal.Signals(-code).name}" if code < 0 else _LOSSES.get(code, "failed"))
        if code > 0 and code != ENDED_WITH_NODE:
            self._causes[rank] = failure
        if code < 0 and self._roster.needs_all_ranks():
            return self._explain_loss(NO_SURVIVAL)
        if not self._is_survivable(rank, code):
            if not Path(failure.error_file).exists():
                return JobOutcome(code, f"{self._name(rank)} ended with exit code {code}; the others were stopped")
            return explain_failures({rank: failure})
        if not are_all_linked(self._store, self._size):
            return self._explain_loss(_TOO_EARLY)
        self._liveness.declare_dead(rank)
        is_over = self._roster.has_finished() or self._roster.read_outcome() is not None
        can_return = not is_over and not all(map(self._liveness.is_dead, range(self._size)))
        if self._restarts[rank] and can_return and (code < 0 or code in _LOSSES) and not self._has_node_left(rank):
            self._restarts[rank] -= 1
            self._causes.pop(rank, None)
            self._tell(rank, f"{self._lost.pop(rank)}, and is started again")
            self._begin(rank)
        elif can_return and self._advice:
            self._tell(rank, f"{self._lost[rank]}; {self._advice}")
        return None

    def _is_survivable(self, rank: int, code: int) -> bool:
        """Whether the others go on without a rank that has ended with an exit code, or by a signal."""
        if code < 0 or code == DivergedError.exit_code or self._is_arriving(rank):
            return True
        is_left_out = self._liveness.is_dead(rank) and not has_reported(self._store, rank, code)
        return code in (LostNeighborError.exit_code, ENDED_WITH_NODE) and is_left_out

    def _name(self, rank: int) -> str:
        return name_rank(rank, read_ranks_per_node(self._store))

    def _tell(self, rank: int, news: str) -> None:
        """Tell the user what has become of a rank, unless it has only followed another one."""
        if not news.startswith(_WITH_NODE):
            self._notify(f"{self._name(rank)} {news}")

    def _note_loss(self, rank: int, how: str) -> None:
        self._lost[rank] = f"{how} after {monotonic() - self._began:.1f} s"

    def _explain_loss(self, consequence: str) -> JobOutcome:
        causes = {rank: cause for rank, cause in self._causes.items() if cause.exitcode != LostNeighborError.exit_code}
        if causes:
            return explain_failures(causes)
        rank, how = next(iter(self._lost.items()))
        return JobOutcome(LostNeighborError.exit_code, f"{self._name(rank)} {how}: {consequence}", is_reported=False)

    def _give_up(self, ranks: Sequence[int], how: str) -> None:
        for rank in ranks:
            self._note_loss(rank, how)
        self._end(ranks, signal.SIGKILL)

    def _end(self, ranks: Sequence[int], number: int) -> None:
        contexts = [self._running.pop(rank) for rank in ranks]
        for context in contexts:  # all at once, and only once: a second signal would disturb their exit
            _signal_rank(context, number)
            _signal_rank(context, signal.SIGCONT)  # a stopped process would not see the first
        deadline = monotonic() + END_S
        while contexts and monotonic() < deadline:
            with suppress(SignalException):  # the launcher may end the job at the same time
                contexts = [context for context in contexts if _poll_rank(context) is None]
                sleep(LOOK_EVERY_S)
        for context in contexts:
            context.close(signal.SIGKILL)
        for rank in ranks:
            self._release(rank)


def _poll_rank(context: PContext) -> RunProcsResult | None:
    """Return how a rank has ended, or None if it runs."""
    with collect_signals(_CAUGHT_BY_TORCH) as received:  # an exception within `Popen.poll` can leave it locked for ever
        result = context.wait(0)
    for number in received:
        signal.raise_signal(number)
    return result


def _signal_rank(context: PContext, number: int) -> None:
    """Send a signal to a rank's process and to all that it has started."""
    for pid in context.pids().values():
        with suppress(ProcessLookupError, PermissionError):  # macOS raises the second for a process that has ended
            os.killpg(pid, number)


def _describe_signal(number: int) -> JobOutcome:
    return JobOutcome(128 + number, f"ended by {signal.Signals(number).name}", is_reported=False)
