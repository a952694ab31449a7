"""Under `survive`, a script's own calls of torch.distributed raise one line once a rank is lost, and never hang.

torch's process groups cannot go on without a rank, nor take one back. So the methods of all groups first check that
every member is still its first process, and their waits watch the members: one that has ended closes its connections,
and one that is frozen no longer counts up its heartbeat in the store. Groups within a node are left alone, since
a node's ranks end and return together.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from threading import Event, Thread
from typing import Any, TypeVar

import torch.distributed as dist

from decentral.errors import LostNeighborError
from decentral.patches.distributed_calls import TRANSFERS, name_running_call, replace_operations
from decentral.patches.gloo_groups import abort_cpu_backend
from decentral.runtime.launch.nodes.counting import name_rank
from decentral.runtime.launch.step_counts import poll
from decentral.runtime.launch.world import World
from decentral.runtime.transport.media.gloo import describe_connection_error
from decentral.runtime.transport.store.timed_store import resolve_future
from decentral.runtime.transport.survival.liveness import Liveness

Result = TypeVar("Result")
BEAT_S = 0.25
NAMING_S = 2.0
"""Seconds in which the others or the supervisor find out which rank has closed its connections."""


class BrokenCollectiveError(LostNeighborError):
    """A call of torch.distributed needs a rank that is lost. It ends the job, also under `survive`."""

    @classmethod
    def of_call(cls, call: str, reason: str) -> "BrokenCollectiveError":
        """Return the error of a function of torch.distributed."""
        return cls(
            f"`torch.distributed.{call}` needs all ranks as they were started, but {reason}; leave the call out under "
            "`survive`: `decentral.evaluate_averaged` averages the models of the living nodes, and "
            "`decentral.node_mesh` has the ranks of one node"
        )


class CollectiveGuard:
    """Guards all process groups of torch.distributed in this process, until it is closed.

    Args:
        world: of all ranks.
        node_ranks: those of this node.
    """

    def __init__(self, world: World, node_ranks: Sequence[int]) -> None:
        self._node_ranks = node_ranks
        self._world, self._store = world, world.store.clone()  # type: ignore[attr-defined]
        self._liveness = Liveness(self._store)
        self._is_closed = Event()
        self._restore_methods = replace_operations(self._guard_method)
        self._store.add(f"heartbeat/{world.rank}", 1)
        self._heart = Thread(target=self._beat, name="decentral heartbeat", daemon=True)
        self._heart.start()

    def _beat(self) -> None:
        with suppress(RuntimeError):  # the store may have ended with its process
            while not self._is_closed.wait(BEAT_S):
                self._store.add(f"heartbeat/{self._world.rank}", 1)

    def _guard_method(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def guarded(group: Any, *arguments: Any, **options: Any) -> Any:
            if self.is_within_node(members := self._list_members(group)):
                return method(group, *arguments, **options)
            call = name_running_call(name)
            if name in ("send", "recv"):
                members = [members[arguments[1]]]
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
        """Whether some ranks are all of this node."""
        return all(rank in self._node_ranks for rank in members)

    def _name(self, rank: int) -> str:
        return name_rank(rank, len(self._node_ranks))

    def check(self, call: str, members: Sequence[int]) -> None:
        """Raise BrokenCollectiveError unless this rank and some others have taken part in the job all the time."""
        if self._world.returns:
            raise BrokenCollectiveError.of_call(call, f"{self._name(self._world.rank)} was started again")
        if (reason := self._find_loss(members)) is not None:
            raise BrokenCollectiveError.of_call(call, reason)

    def _find_loss(self, members: Sequence[int]) -> str | None:
        try:
            lost = next((rank for rank in (*members, self._world.rank) if self._liveness.read_version(rank)), None)
        except RuntimeError:
            return "the job's store is gone"
        return None if lost is None else f"{self._name(lost)} has failed or was left out"

    def watch(self, call: str, members: Sequence[int], function: Callable[[], Result]) -> Result:
        """Call a function that waits for some ranks in another thread, which is left behind if one of them is lost.

        Raises:
            BrokenCollectiveError: one of them has ended, or stands still for the transport's `patience_s`.
        """
        result: Future[Result] = Future()
        Thread(target=resolve_future, args=(result, function), name="decentral collective", daemon=True).start()
        beats = dict.fromkeys({*members} - {self._world.rank}, (-1, 0))  # the last one, and the looks since
        while not wait([result], BEAT_S).done:
            if reason := self._find_loss(members) or self._find_silence(beats):
                raise BrokenCollectiveError.of_call(call, reason)
        try:
            return result.result()
        except RuntimeError as error:
            raise self._explain(error, call, members) from None

    def _find_silence(self, beats: dict[int, tuple[int, int]]) -> str | None:
        """Counts looks, not seconds, since this process may have been stopped itself."""
        patience_s = self._world.transport.patience_s
        with suppress(RuntimeError):  # `_find_loss` says so
            for rank, (last, looks) in beats.items():
                beat = self._store.add(f"heartbeat/{rank}", 0)
                beats[rank] = beat, looks + 1 if beat == last else 0
                if beat and looks * BEAT_S >= max(patience_s, NAMING_S):
                    return f"{self._name(rank)} has ended or does not respond"
        return None

    def _explain(self, error: RuntimeError, call: str, members: Sequence[int]) -> Exception:
        """Return the error to raise for one of torch: the same, unless a connection has failed."""
        if (how := describe_connection_error(error)) is None:
            return error
        poll(lambda: self._find_loss(members) is not None, NAMING_S)
        if reason := self._find_loss(members):
            return BrokenCollectiveError.of_call(call, reason)
        ended = [rank for rank in members if self._store.check([f"heartbeat/ended/{rank}"])]
        reason = f"{self._name(ended[0])} has ended" if ended else f"a node is lost ({how})"
        return BrokenCollectiveError.of_call(call, reason)

    def _finish(
        self, work: Any, group: Any, call: str, members: Sequence[int], *timeout: Any, is_transfer: bool
    ) -> bool:
        try:
            is_done = bool(self.watch(call, members, partial(work.wait, *timeout)))
        except BrokenCollectiveError:
            abort_cpu_backend(group)  # or gloo would wait for this operation when the group is destroyed
            raise
        # Again in this thread, whose stream on a GPU has to wait. gloo's transfers can be waited for only once.
        return is_done if is_transfer else bool(work.wait())

    def close(self) -> None:
        """Give torch its methods back."""
        self._is_closed.set()
        self._heart.join(timeout=1.0)  # it may ask a store whose host is gone
        with suppress(RuntimeError):
            self._store.set(f"heartbeat/ended/{self._world.rank}", "1")
        self._restore_methods()


class _GuardedWork:
    """An operation of a process group under way, with another `wait`."""

    def __init__(self, work: Any, finish: Callable[..., bool]) -> None:
        self._work = work
        self._finish = finish

    def wait(self, timeout: Any = None) -> bool:
        return self._finish() if timeout is None else self._finish(timeout)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)
