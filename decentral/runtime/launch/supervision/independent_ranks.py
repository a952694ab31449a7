"""Runs ranks as children of a supervisor, so that the failure of one rank stops no other, and starts them again.

`decentral train` and `decentral supervise` supervise all ranks. Under another launcher, each launched process
supervises one rank, so the launcher sees no failure; `decentral join` does the same. torchrun's launcher stops all
ranks of a host when one fails, so each rank gets its own context of that launcher.
"""

import os
import signal
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path
from socket import gethostname
from tempfile import TemporaryDirectory
from time import monotonic, sleep

from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, PContext, SignalException, start_processes
from torch.distributed.elastic.multiprocessing.errors import ProcessFailure

from decentral.errors import DivergedError, LostNeighborError, PreemptedError
from decentral.runtime.coordination.ending import Cause, Ending, Exit, Fate
from decentral.runtime.events import disable_logging
from decentral.runtime.launch.launchers.detection import RETURNS, SUPERVISED_SCRIPT
from decentral.runtime.launch.launchers.torchrun import JobOutcome, explain_failures, forward_signal
from decentral.runtime.launch.nodes.counting import list_ranks, name_rank
from decentral.runtime.launch.process_settings import CHECKPOINT_S, use_environment
from decentral.runtime.launch.supervision.child_processes import (
    END_S,
    describe_signal,
    end_processes,
    poll_rank,
    signal_rank,
    undo_shell_code,
)
from decentral.runtime.launch.supervision.common_restart import CommonRestart
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.supervision.places import Claims, count_places
from decentral.runtime.launch.supervision.stalls import StallWatch
from decentral.runtime.survival.lifeline import ENDED_WITH_NODE
from decentral.runtime.survival.protocol.liveness import Liveness, are_all_linked, read_ranks_per_node, was_linked
from decentral.runtime.transport.tcp.addresses import Address

LOOK_EVERY_S = 0.05
"""Seconds between two polls of this supervisor's ranks."""
FOLLOW_EVERY_S = 0.25
"""Seconds between two readings of what the other supervisors have written to the store."""
REFUSALS_EVERY_S = 60.0
"""Seconds between two lines about processes without the job's secret, which could otherwise fill the log."""
LAST_WORDS_S = 10.0
"""Seconds for which a rank whose error ends the job may go on, to tell the user of it."""
SHARED_FAILURE_S = 60.0
"""Seconds within which the errors of several independent hosts count as one error that they share."""
NO_SURVIVAL = 'the others were stopped; they continue if the script calls decentral.init({"survive": True})'
_NEEDS_ALL = "the others were stopped; start the job again, to resume from the script's last checkpoint"
_TOO_EARLY = "before all nodes were linked, so the others were stopped"
_WITH_NODE = "stopped with another rank of its node"
_LOSSES = {
    DivergedError.exit_code: "diverged",
    LostNeighborError.exit_code: "could not rejoin",
    ENDED_WITH_NODE: _WITH_NODE,
}
"""Words for the exit codes after which a rank may be started again, as it may after a signal."""

_LEAVING = Fate.MINORITY, Fate.EARLY, Fate.TROUBLE

Notify = Callable[[str], None]
Disturb = Callable[[Mapping[int, int]], None]
"""Called with the process ids of the ranks that take part in the run, by rank."""


class Supervisor:
    """Runs some ranks of a job, which end independently of each other. Call `claim` for each rank, then `run_command`.

    Args:
        size: number of ranks that the launcher or the experiment declares.
        notify: called with a line for each node that is lost or started again.
        restarts: how often the process of each rank may be started again.
        disturb: called many times a second, to inject faults into the job on purpose.
        stays: whether to wait for the job's outcome after all of this supervisor's ranks are lost, since a launcher
            would take its failure for the job's. The first supervisor waits too, unless its host is in trouble.

    Attributes:
        advice: tells the user how to bring back a lost node; empty if that is not possible.
        on_linked: called once all ranks are linked, with addresses at which the job answers.
        on_end: called with the outcome as soon as it is known.
        finished_host: a host on which a rank has trained to the end; empty as long as none is known.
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
    ) -> None:
        self._job = job
        self._store = job.store
        self.declared_size = size
        self._print = notify
        self._claims = Claims(job)
        self._ends_job = job.is_first  # whether it tells all the outcome; not once its host has trouble
        self._max_restarts = restarts
        self._disturb = disturb
        self._stays = stays
        self.advice = ""
        self._liveness = Liveness(job.store)
        self._ending = Ending(job.store)
        self._common_restart = CommonRestart(job, self._ending)
        self._stalls = StallWatch(job.store)
        self.on_end: Callable[[JobOutcome], None] = lambda _: None
        self._restarts: dict[int, int] = {}  # by claimed rank, the restarts that are left
        self._variables: dict[int, Mapping[str, str]] = {}
        self._replaced: dict[int, int] = {}  # by rank that comes to the running job, its `Liveness` version then
        self._running: dict[int, PContext] = {}
        self._lost: dict[int, str] = {}  # by lost rank, what ended it and when
        self._causes: dict[int, ProcessFailure] = {}  # by lost rank that has exited with an error of its own
        self._own_failure: JobOutcome | None = None  # the latest error of a rank that has counted as this host's own
        self._failures_seen_at: dict[tuple[int, int], float] = {}  # of all hosts, by node and version
        self._cause_seen_at = inf
        self._are_linked = False
        self._refusals = 0
        self.finished_host = ""
        self.on_linked: Callable[[list[Address]], None] = lambda _: None
        self._followed_at = -inf
        self._over_at = inf  # when only ranks that take no part were left
        self._refusals_due_at = -inf

    @property
    def _size(self) -> int:
        return count_places(self._store, self.declared_size)

    @property
    def ranks(self) -> list[int]:
        """The ranks that this supervisor has claimed."""
        return [*self._restarts]

    @property
    def _spans_hosts(self) -> bool:
        return not self._job.endpoint.place.loopback

    def _notify(self, line: str) -> None:
        with suppress(OSError):  # the terminal may have been closed
            self._print(line)

    def was_claimed(self, rank: int) -> bool:
        """Whether some supervisor has run a rank, and may come back for it."""
        return self._claims.was_claimed(rank)

    def claim(self, ranks: Collection[int], local_rank: Callable[[int], int | None] = lambda rank: rank) -> int | None:
        """Claim the first of `ranks` that no supervisor runs, and return it; None if all are taken.

        Args:
            local_rank: returns a rank's number on this host, or None if that is not known.
        """
        if (rank := self._claims.claim(ranks)) is not None:
            self._restarts[rank] = self._max_restarts
            number = local_rank(rank)
            self._variables[rank] = {} if number is None else {"LOCAL_RANK": str(number)}
        return rank

    def run_command(self, command: Sequence[str], environment: Mapping[str, str]) -> JobOutcome:
        """Run a command as the claimed ranks, and wait until each has ended."""
        signal.signal(signal.SIGUSR1, forward_signal)
        # Without torch's own messages: the ranks report their errors themselves.
        with disable_logging(), use_environment(environment), TemporaryDirectory(prefix="decentral-") as logs:
            try:
                with self.run_ranks(command, Path(logs)):
                    return self.wait()
            except SignalException as error:
                return describe_signal(error.sigval)

    @contextmanager
    def run_ranks(self, command: Sequence[str], logs: Path) -> Iterator[None]:
        """Start the claimed ranks. After the block, stop those that still run: by the signal that came, or SIGTERM."""
        self._began = monotonic()
        self._command = command
        self._logs = logs
        signal_number = signal.SIGTERM
        leaving: list[int] = []
        try:
            for rank in self._restarts:
                self._begin(rank)
            yield
        except SignalException as error:
            signal_number = error.sigval
            leaving = [*self._running]
            self._handle_signal(signal_number)
            raise
        finally:
            is_preempted = signal_number == signal.SIGTERM and self._running and self._is_preempted(bool(leaving))
            self._end([*self._running], signal_number, CHECKPOINT_S if is_preempted else None)
            for rank in leaving:
                self._liveness.declare_dead(rank)

    def _is_preempted(self, has_signal: bool) -> bool:
        """Return whether SIGTERM, here or on the first host, ends the ranks of an experiment, which then save."""
        cause = self._ending.read_cause()
        has_signal = has_signal or (cause is not None and cause.exit_code == PreemptedError.exit_code)
        return has_signal and not self._ending.read_rules().is_script

    def _handle_signal(self, signal_number: int) -> None:
        """End the job if a signal to this supervisor is meant for it. Otherwise only this supervisor's ranks leave."""
        outcome = describe_signal(signal_number)
        is_jobs = signal_number == signal.SIGTERM and not self._ending.read_rules().has_independent_hosts
        if self._job.is_first and not self._spans_hosts:
            self._end_job(outcome)
        elif self._job.is_first and is_jobs:
            self._end_job(outcome._replace(reason=f"{outcome.reason} on its first host, {gethostname()}"))
        else:
            for rank in self._running:
                self._ending.report_exit(rank, Fate.TROUBLE, f"was {outcome.reason}")
        with suppress(OSError):  # the terminal may have been closed
            self.on_end(outcome)

    def _end_job(self, outcome: JobOutcome) -> None:
        self._ending.decide(Cause(outcome.code, outcome.reason))

    def _begin(self, rank: int) -> None:
        """Start a process for a rank. A rank that has been linked before counts as dead until it is back."""
        if was_linked(self._store, rank):
            self._liveness.declare_dead(rank)
            self._replaced[rank] = self._liveness.read_version(rank)
            self._ending.report_exit(rank, Fate.RESTARTED)
        logs = self._logs / f"{rank}-{self._restarts[rank]}"
        logs.mkdir()
        variables = {**self._job.build_environment(rank, self._size), **self._variables[rank]}
        if rank in self._replaced:
            variables[RETURNS] = "1"
        self._running[rank] = self._start(self._command, variables, DefaultLogsSpecs(log_dir=str(logs)))

    def _start(self, command: Sequence[str], variables: dict[str, str], logs: DefaultLogsSpecs) -> PContext:
        return start_processes("decentral", command[0], {0: tuple(command[1:])}, {0: variables}, logs)

    def wait(self) -> JobOutcome:
        """Wait for the job's outcome. It is success if some rank finishes, and the job could go on without the rest."""
        while (outcome := self._look()) is None or self._restart_all(outcome):
            if self._disturb is not None:
                self._disturb(self._list_members())
            sleep(LOOK_EVERY_S)
        if self._job.memory is not None and self._job.memory.has_to_move:
            self._end([*self._running], signal.SIGKILL)  # so that no handler saves a state that is given up
            return outcome
        if self._ends_job:
            self._end_job(outcome)
        self.on_end(outcome)
        if outcome.code == 0:
            for rank, how in sorted(self._lost.items()):
                self._tell(rank, f"{how}; the others continued")
        return outcome

    def _restart_all(self, outcome: JobOutcome) -> bool:
        """Start this supervisor's ranks again if a killed rank has ended a job without `survive`; return whether."""
        restart = self._common_restart
        if not outcome.code or not restart.is_possible:
            return False
        for rank, context in self._running.items():  # whose death another rank's error may have outrun
            if (result := poll_rank(context)) is not None and result.failures:
                self._request_restart(rank, undo_shell_code(result.failures[0].exitcode))
        if not restart.is_requested(self.ranks):
            return False
        self._end([*self._running], signal.SIGTERM)
        if not restart.meet(self.ranks) or any(self._claims.claim([rank]) is None for rank in self.ranks):
            return False
        self._lost.clear()
        self._causes.clear()
        for rank in self.ranks:
            self._restarts[rank] -= 1
            self._ending.report_exit(rank, Fate.RUNS)
            self._begin(rank)
        return True

    def _request_restart(self, rank: int, code: int) -> None:
        if code < 0 and self._restarts[rank] > 0 and self._common_restart.is_possible:
            self._common_restart.request()
            how = f"was terminated by {signal.Signals(-code).name} after {monotonic() - self._began:.1f} s"
            self._tell(rank, f"{how}; restarting all ranks, which resume if the script loads a checkpoint")

    def _look(self) -> JobOutcome | None:
        """Handle what has happened since the last call; return the outcome once this supervisor is done."""
        is_due = monotonic() > self._followed_at + FOLLOW_EVERY_S
        if is_due and (outcome := self._follow_job()):
            return outcome
        for rank, context in [*self._running.items()]:
            if (result := poll_rank(context)) is not None:
                del self._running[rank]
                if result.failures:  # its data loaders would keep its links open
                    signal_rank(context, signal.SIGKILL)
                else:
                    self.finished_host = gethostname()
                if outcome := self._handle_exit(rank, result.failures.get(0)):
                    return outcome
        return None if self._running else self._conclude()

    def _follow_job(self) -> JobOutcome | None:
        """Read the store, end ranks that were taken over or are too late, and return the job's outcome if any."""
        self._followed_at = monotonic()
        self._give_up([*self._running.keys() & self._claims.pop_taken()], "was taken over by another process")
        if not self._are_linked and are_all_linked(self._store, self._size):
            self._are_linked = True
            self.on_linked(self._job.list_addresses())
        if (memory := self._job.memory) is not None:
            if memory.has_to_move:
                return JobOutcome(LostNeighborError.exit_code)
            if self._are_linked and self._restarts:
                memory.remember(self._job.endpoint.job, self._job.list_other_addresses(), self.ranks, self._size)
        refusals = self._job.endpoint.refusals
        if refusals > self._refusals and monotonic() > self._refusals_due_at:
            self._refusals = refusals
            self._refusals_due_at = monotonic() + REFUSALS_EVERY_S
            self._notify(f"rejected a process that does not have the job's secret ({refusals} so far)")
        outcome = self._read_outcome()  # read first: ending a late rank lets the first supervisor report success
        if host := self._ending.read_finished_host():
            self.finished_host = host
            self._lost = {rank: how for rank, how in self._lost.items() if not self._has_finished(rank)}
            self._end_late_ranks()
        else:
            self._end_stalled_ranks()
        return outcome

    def _has_finished(self, rank: int) -> bool:
        return self._ending.read_exit(rank).fate is Fate.FINISHED

    def _read_outcome(self) -> JobOutcome | None:
        """Return how the job ends, once the rank whose error has ended it has had the time to say so."""
        if self._own_failure is not None and self._is_failure_shared():
            self._end_job(self._own_failure)
        if not self._ending.read_rules().is_script and self._ending.is_stop_requested():
            self._end_job(describe_signal(signal.SIGTERM))  # at which an experiment's ranks write a checkpoint
        if (cause := self._ending.read_cause()) is None:
            return None
        if cause.rank is not None and not self._ending.read_rules().is_script:  # a script tells its error before
            self._cause_seen_at = min(self._cause_seen_at, monotonic())
            if monotonic() < self._cause_seen_at + LAST_WORDS_S and cause.rank in self._claims.list_held(self._size):
                return None
        return JobOutcome(cause.exit_code, cause.text, is_reported=False)

    def _is_failure_shared(self) -> bool:
        """Whether more nodes have recently failed by errors of their own, and are not back, than may still train."""
        ranks_per_node = read_ranks_per_node(self._store)
        failed = set()
        for rank, version in self._ending.list_failures():
            seen_at = self._failures_seen_at.setdefault((rank, version), monotonic())
            if self._liveness.read_version(rank) == version and monotonic() < seen_at + SHARED_FAILURE_S:
                failed.add(rank // ranks_per_node)
        first_ranks = range(0, self._size, ranks_per_node)
        return len(failed) > sum(not self._liveness.has_ended(rank) for rank in first_ranks)

    def _end_stalled_ranks(self) -> None:
        """Kill the ranks that are evicted and have stood still for `timeout_s`, if they can be started again."""
        timeout_s = self._ending.read_rules().timeout_s or inf
        for rank, context in self._running.items():
            is_evicted = self._liveness.is_dead(rank) and not self._is_arriving(rank)
            if is_evicted and self._restarts[rank] and self._stalls.measure_s(rank) >= timeout_s:
                self._ending.report_exit(rank, Fate.FAILED, f"has made no progress for {timeout_s:g} s")
                signal_rank(context, signal.SIGKILL)

    def _end_late_ranks(self) -> None:
        """End the ranks that have not rejoined before all others finished."""
        is_dead = self._liveness.is_dead
        if all(map(is_dead, self._running)) and all(map(is_dead, self._claims.list_held(self._size))):
            self._over_at = min(self._over_at, monotonic())
            is_overdue = monotonic() > self._over_at + END_S  # a rank evicted at the end may be saving its model
            late = [rank for rank in self._running if is_overdue or self._is_arriving(rank)]
            self._give_up(late, "did not rejoin in time")

    def _conclude(self) -> JobOutcome | None:
        """Return the outcome once this supervisor's ranks have ended; None while it has to wait for other ranks."""
        if not self._ends_job and not self._lost:
            return self._await_saver()
        if not self._ends_job and not self._stays:
            return self._explain_loss("the job continues without it, unless it has finished")
        if self._claims.list_held(self._size):
            return None
        if outcome := self._follow_job():
            return outcome
        if not self._ending.read_finished_host():
            return self._explain_loss("no node is left")
        return self._await_saver()

    def _await_saver(self) -> JobOutcome | None:
        """Return success, unless the one rank that is to save the model still runs (None) or was lost (an error)."""
        held = self._claims.list_held(self._size)  # first: a supervisor reports a rank's end before it releases it
        if (saver := self._ending.find_unfinished_saver()) is None:
            return JobOutcome(0)
        if saver in held:
            return None
        reason = f"{self._name(saver)} {self._lost.get(saver, 'failed')}, and was the only node left to save the model"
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
        own_exit = self._ending.read_exit(rank)
        is_jobs_error = own_exit.fate is Fate.EARLY and failure is not None and not self._spans_hosts
        is_caught = own_exit.fate is Fate.FAILED and failure is None  # by the script, which has then ended
        if is_caught or (own_exit.fate in _LEAVING and not is_jobs_error):
            outcome = self._handle_leave(rank, own_exit, has_failed=failure is not None)
        elif failure is None:
            self._ending.report_exit(rank, Fate.FINISHED)
        else:
            outcome = self._handle_failure(rank, failure, own_exit)
        if outcome is not None:
            self._end_job(outcome)
        if rank not in self._running:
            self._release(rank)
        return outcome

    def _handle_leave(self, rank: int, own_exit: Exit, *, has_failed: bool) -> JobOutcome | None:
        """Go on without a rank that leaves with a reason, such as a full disk or a minority. It is not restarted."""
        self._note_loss(rank, own_exit.reason)
        if not are_all_linked(self._store, self._size):
            return self._explain_loss(_TOO_EARLY)
        self._liveness.declare_dead(rank)
        if own_exit.fate is Fate.MINORITY and not has_failed:
            self._stays = True  # the job may yet succeed, on hosts that can be reached
        elif not self._stays and set(self._claims.list_held(self._size)) - self._restarts.keys():
            self._ends_job = False  # the user gets the host back, to mend it
        return None

    def _has_node_left(self, rank: int) -> bool:
        ranks_per_node = read_ranks_per_node(self._store)
        node_ranks = list_ranks([rank // ranks_per_node], ranks_per_node)
        return any(self._ending.read_exit(other).fate in _LEAVING for other in node_ranks)

    def _release(self, rank: int) -> None:
        if rank in self._replaced and self._ending.read_exit(rank).fate is Fate.RESTARTED:
            self._ending.report_exit(rank, Fate.RUNS)
        self._claims.release(rank)

    def _handle_failure(self, rank: int, failure: ProcessFailure, own_exit: Exit) -> JobOutcome | None:
        """Start a failed rank again, or go on without it; return the job's outcome if neither is possible."""
        if failure.exitcode == PreemptedError.exit_code and Path(failure.error_file).exists():
            failure.exitcode = -signal.SIGTERM  # after a checkpoint
        failure.exitcode = undo_shell_code(failure.exitcode)
        code = failure.exitcode  # negative if a signal has ended the process
        how = f"was terminated by {signal.Signals(-code).name}" if code < 0 else _LOSSES.get(code, "failed")
        self._note_loss(rank, own_exit.reason if own_exit.fate is Fate.FAILED else how)
        if code > 0 and code != ENDED_WITH_NODE:
            self._causes[rank] = failure
        self._request_restart(rank, code)
        if code < 0 and not self._ending.read_rules().survives:
            return self._explain_loss(NO_SURVIVAL if self._ending.is_survivable() else _NEEDS_ALL)
        is_own = code > 0 and (own_exit.fate is Fate.FAILED or self._is_independent(rank, code))
        if not is_own and not self._is_survivable(rank, code):
            return self._describe_failure(rank, failure)
        if not are_all_linked(self._store, self._size):
            # A script that has published no rules may never call `decentral.init`, as with `tree_hook`.
            may_link = SUPERVISED_SCRIPT not in os.environ or self._ending.has_rules()
            return self._explain_loss(_TOO_EARLY if may_link else _NEEDS_ALL)
        self._liveness.declare_dead(rank)
        if is_own:
            self._own_failure = JobOutcome(
                code, f"most hosts have failed; {self._name(rank)} {self._lost[rank]}", False
            )
            self._ending.report_failure(rank, self._liveness.read_version(rank))
            if self._is_failure_shared():
                return self._own_failure
        self._restart_if_possible(rank, is_restartable=is_own or code < 0 or code in _LOSSES)
        return None

    def _describe_failure(self, rank: int, failure: ProcessFailure) -> JobOutcome:
        if Path(failure.error_file).exists():
            return explain_failures({rank: failure})
        code = failure.exitcode
        return JobOutcome(code, f"{self._name(rank)} exited with code {code}; the others were stopped")

    def _restart_if_possible(self, rank: int, *, is_restartable: bool) -> None:
        is_over = bool(self._ending.read_finished_host()) or self._ending.read_cause() is not None
        can_return = not is_over and not all(map(self._liveness.has_ended, range(self._size)))
        if self._restarts[rank] and can_return and is_restartable and not self._has_node_left(rank):
            self._restarts[rank] -= 1
            self._causes.pop(rank, None)
            self._tell(rank, f"{self._lost.pop(rank)}; restarting it")
            self._begin(rank)
        elif can_return and self.advice:
            self._tell(rank, f"{self._lost[rank]}; {self.advice}")

    def _is_independent(self, rank: int, code: int) -> bool:
        """Whether an exit code concerns only this host by `independent_hosts`, although the rank has not said so."""
        is_meant = code not in _LOSSES and not self._is_arriving(rank) and self._ending.read_cause() is None
        return is_meant and self._spans_hosts and self._ending.read_rules().has_independent_hosts

    def _is_survivable(self, rank: int, code: int) -> bool:
        """Whether the others go on without a rank that has ended with an exit code, or by a signal."""
        if code < 0 or code == DivergedError.exit_code or self._is_arriving(rank):
            return True
        failure = self._ending.find_failure()  # a rank that ends the job is declared dead too, when its links close
        is_evicted = self._liveness.is_dead(rank) and (failure is None or failure.exit_code != code)
        return code in (LostNeighborError.exit_code, ENDED_WITH_NODE) and is_evicted

    def _name(self, rank: int) -> str:
        return name_rank(rank, read_ranks_per_node(self._store))

    def _tell(self, rank: int, news: str) -> None:
        """Tell the user what has become of a rank, unless it has only ended with another rank of its node."""
        if not news.startswith(_WITH_NODE):
            self._notify(f"{self._name(rank)} {news}")

    def _note_loss(self, rank: int, how: str) -> None:
        self._lost[rank] = f"{how} after {monotonic() - self._began:.1f} s"

    def _explain_loss(self, consequence: str) -> JobOutcome:
        """Return a failed outcome: the ranks' own errors if there are any, or else the first loss and its result."""
        causes = {rank: cause for rank, cause in self._causes.items() if cause.exitcode != LostNeighborError.exit_code}
        if causes:
            return explain_failures(causes)
        rank, how = next(iter(self._lost.items()))
        return JobOutcome(LostNeighborError.exit_code, f"{self._name(rank)} {how}: {consequence}", is_reported=False)

    def _give_up(self, ranks: Sequence[int], how: str) -> None:
        for rank in ranks:
            self._note_loss(rank, how)
        self._end(ranks, signal.SIGKILL)

    def _end(self, ranks: Sequence[int], signal_number: int, patience_s: float | None = None) -> None:
        contexts = [self._running.pop(rank) for rank in ranks]
        end_processes(contexts, signal_number, LOOK_EVERY_S, patience_s)
        for rank in ranks:
            self._release(rank)
