"""Makes a script's own calls of torch.distributed raise a short error, and never hang, once a rank is lost.

This applies under `survive`. torch's process groups cannot go on without a rank, nor take a rank back. So each
operation first checks that every member is still the process that joined the group, and its wait watches the members.
A member that has ended closes its connections; a frozen member no longer sends its report to the job's store. Groups
within a node are left alone, since a node's ranks end and return together.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from threading import Thread
from typing import Any, TypeVar

import torch.distributed as dist

from decentral.patches.distributed_calls import TRANSFERS, name_running_call, replace_operations
from decentral.patches.gloo_groups import abort_cpu_backend
from decentral.runtime.coordination.reporter import Reporter
from decentral.runtime.coordination.reports import Activity, Reports
from decentral.runtime.coordination.waits import poll
from decentral.runtime.launch.nodes.counting import name_rank
from decentral.runtime.launch.world import World
from decentral.runtime.survival.protocol.liveness import Liveness
from decentral.runtime.transport.link_errors import BrokenCollectiveError, describe_connection_error
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.timed_store import resolve_future

Result = TypeVar("Result")
BEAT_S = 0.25
"""Seconds between two checks of the other ranks during a wait."""
NAMING_S = 2.0
"""Seconds that an error waits for the other ranks or the supervisor to record which rank is lost."""

_ALL_RANKS = -1  # in place of the number of a run: the reports of all ranks, from `decentral.init` on


class CollectiveGuard:
    """Guards all process groups of torch.distributed in this process, until it is closed.

    Args:
        world: the world of all ranks of the job.
        node_ranks: the ranks of this node.
    """

    def __init__(self, world: World, node_ranks: Sequence[int]) -> None:
        self._node_ranks = node_ranks
        self._world = world
        store = world.store.clone()  # type: ignore[attr-defined]
        self._liveness = Liveness(store)
        self._restore_methods = replace_operations(self._guard_method)
        self._reporter = Reporter(Reports(store, _ALL_RANKS, world.size), world.rank)
        self._reporter.is_latest_run = False
        self._reporter.start()

    def _guard_method(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        """Return a version of a process group's method that checks the members, and watches them during waits."""

        def guarded(group: Any, *arguments: Any, **options: Any) -> Any:
            members = self._list_members(group)
            if self.is_within_node(members):
                return method(group, *arguments, **options)
            call = name_running_call(name)
            if name in ("send", "recv"):
                members = [members[arguments[1]]]  # the other rank alone
            self.check(call, members)
            try:
                work = method(group, *arguments, **options)
            except RuntimeError as error:
                raise self._explain(error, call, members) from None
            finish = partial(self._finish, work, group, call, members, is_transfer=name in TRANSFERS)
            return None if work is None else _GuardedWork(work, finish)

        return guarded

    def _list_members(self, group: Any) -> list[int]:
        """Return the ranks of a process group; all ranks of the job, if torch.distributed does not know the group."""
        try:
            return dist.get_process_group_ranks(group)
        except KeyError:
            return list(range(self._world.size))

    def is_within_node(self, members: Sequence[int]) -> bool:
        """Return whether all these ranks belong to this node."""
        return all(rank in self._node_ranks for rank in members)

    def _name(self, rank: int) -> str:
        return name_rank(rank, len(self._node_ranks))

    def check(self, call: str, members: Sequence[int]) -> None:
        """Raise BrokenCollectiveError unless this rank and all `members` have been in the job since its start."""
        if self._world.returns:
            raise BrokenCollectiveError.of_call(call, f"{self._name(self._world.rank)} was restarted")
        if (reason := self._find_loss(members)) is not None:
            raise BrokenCollectiveError.of_call(call, reason)

    def _find_loss(self, members: Sequence[int]) -> str | None:
        """Return a text that names a rank which the store lists as lost or restarted; None if there is no such rank."""
        try:
            lost = next((rank for rank in (*members, self._world.rank) if self._liveness.read_version(rank)), None)
        except StoreError:
            return "the job's store is gone"
        return None if lost is None else f"{self._name(lost)} has failed or was evicted"

    def watch(self, call: str, members: Sequence[int], function: Callable[[], Result]) -> Result:
        """Run a function that waits for `members` in another thread, and abandon the thread if a member is lost.

        Raises:
            BrokenCollectiveError: a member has ended, or stands still for the transport's `patience_s`.
        """
        result: Future[Result] = Future()
        Thread(target=resolve_future, args=(result, function), name="decentral collective", daemon=True).start()
        beats = dict.fromkeys({*members} - {self._world.rank}, (-1, 0))
        while not wait([result], BEAT_S).done:
            if reason := self._find_loss(members) or self._find_silence(beats):
                raise BrokenCollectiveError.of_call(call, reason)
        try:
            return result.result()
        except RuntimeError as error:
            raise self._explain(error, call, members) from None

    def _find_silence(self, beats: dict[int, tuple[int, int]]) -> str | None:
        """Return a text that names a rank whose reports have stopped; None if there is no such rank.

        Silence is counted in checks and not in seconds, since this process may have been stopped itself.

        Args:
            beats: by rank, the number of the last report read, and the checks since it changed. Is updated.
        """
        patience_s = self._world.transport.patience_s
        with suppress(StoreError):  # the store is gone, which `_find_loss` reports
            for rank, (last_beat, silent_checks) in beats.items():
                report = self._reporter.reports.read(rank)
                beat = 0 if report is None else report.number
                beats[rank] = (beat, silent_checks + 1) if beat == last_beat else (beat, 0)
                if beat and silent_checks * BEAT_S >= max(patience_s, NAMING_S):
                    return f"{self._name(rank)} has exited or does not respond"
        return None

    def _explain(self, error: RuntimeError, call: str, members: Sequence[int]) -> Exception:
        """Return a BrokenCollectiveError if torch's error is that of a failed connection, and else torch's error."""
        if (how := describe_connection_error(error)) is None:
            return error
        poll(lambda: self._find_loss(members) is not None, NAMING_S)
        if reason := self._find_loss(members):
            return BrokenCollectiveError.of_call(call, reason)
        reports = zip(members, self._reporter.reports.read_many(members), strict=True)
        ended = [rank for rank, report in reports if report is not None and report.activity == Activity.ENDED]
        reason = f"{self._name(ended[0])} has exited" if ended else f"a node has failed ({how})"
        return BrokenCollectiveError.of_call(call, reason)

    def _finish(
        self, work: Any, group: Any, call: str, members: Sequence[int], *timeout: Any, is_transfer: bool
    ) -> bool:
        """Wait for an operation while watching its members; this replaces the `wait` of torch's work."""
        try:
            is_done = bool(self.watch(call, members, partial(work.wait, *timeout)))
        except BrokenCollectiveError:
            abort_cpu_backend(group)  # or gloo would wait for this operation when the group is destroyed
            raise
        # Wait again in this thread, so that its GPU stream waits too. gloo's transfers can be waited for only once.
        return is_done if is_transfer else bool(work.wait())

    def close(self) -> None:
        """Tell the other ranks that this rank has ended, and restore torch's methods."""
        self._reporter.close()
        self._restore_methods()


class _GuardedWork:
    """Stands in for torch's work, an operation that is under way; its `wait` calls `finish`."""

    def __init__(self, work: Any, finish: Callable[..., bool]) -> None:
        self._work = work
        self._finish = finish

    def wait(self, timeout: Any = None) -> bool:
        return self._finish() if timeout is None else self._finish(timeout)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)
