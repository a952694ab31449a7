"""Collectives of all living ranks, for a run that goes on when a rank fails.

The ranks agree through the store on the members of each operation, and afterwards on whether it succeeded:

- each living rank announces itself, and waits until every other has done so or is known to be dead;
- the first rank to know the members publishes them, for all;
- the members perform the operation in a gloo group of their own, and keep that group until another rank fails;
- each reports whether it succeeded; again the first to know all reports publishes the result. If the operation failed,
  all start again.

A rank is dead once another one or the launcher has reported so in the store (`liveness`): its link broke, or it does
not respond while the others wait for it. They no longer wait for it then, even if it lives; it takes no part until it
has begun another incarnation.

Operations are numbered in each round, so that a rank which comes back finds the current one.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from time import monotonic, sleep
from typing import Any

import torch
from torch import Tensor
from torch.distributed import Store  # type: ignore[attr-defined]
from torch.distributed.distributed_c10d import AllgatherOptions, AllreduceOptions, BroadcastOptions  # type: ignore[attr-defined]

from decentral.runtime.transport.collectives import WorldGroup
from decentral.runtime.transport.failure_detector import FailureDetector, Status
from decentral.runtime.transport.gloo import abort_gloo_group, describe_error
from decentral.runtime.transport.links import NO_ANSWER, BrokenLinkError
from decentral.runtime.transport.liveness import Liveness

GROUP_S = 5.0
"""Seconds to create a group in the first attempt."""
SPARE_ATTEMPTS = 3
"""Attempts of an operation beyond one for each rank that may fail during it."""
LEAVING_S = 10.0
"""Seconds that rank 0, which may host the store, waits at the end for the others to leave."""
POLL_INTERVALS_S = 5e-4, 2e-2
"""First and longest pause between two queries of the store."""

_EXCLUDED = "the others took this node for dead"
_KEPT_OPERATIONS = 2
"""Operations whose keys other ranks may still read, the current one among them."""

MakeNamedGroup = Callable[[str, tuple[int, ...], float], Any]
"""Called as make(name, ranks, seconds); creates the gloo group of some ranks, this one among them."""


class LostStoreError(BrokenLinkError):
    """The store is gone, so the ranks cannot agree on anything."""


class ExcludedRankError(BrokenLinkError):
    """The others go on without this rank, although it runs."""


class FaultTolerantGroup(WorldGroup):
    """Process group of the living ranks of one run.

    Args:
        size: number of ranks at the start.
        store: store of this run and purpose alone.
        liveness: of the job's ranks.
        failed: returns True if a rank has reported an error that ends the run.
        detector: asks ranks that are late; without it they are waited for until the timeout.
    """

    name = "gloo, survivors"
    _scope = ""  # of the keys of operations, if groups share a store

    def __init__(
        self,
        rank: int,
        size: int,
        store: Store,
        liveness: Liveness,
        make: MakeNamedGroup,
        failed: Callable[[], bool] = lambda: False,
        detector: FailureDetector | None = None,
    ) -> None:
        self._rank, self._size, self._store, self._liveness = rank, size, store, liveness
        self._make, self._failed, self._detector = make, failed, detector
        self.members: tuple[int, ...] = tuple(range(size))
        self._group: Any = None  # of the members, once it is made
        self._group_name = ""
        self._round, self._number = -1, 0  # the last round, and the number of operations since
        self._published_keys: deque[list[str]] = deque()  # keys that this rank has set, by operation

    def begin_round(self, round: int) -> None:
        """Begin a round, after which all living ranks take part again."""
        self._round, self._number = round, 0

    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        def begin(group: Any) -> tuple[Any, Tensor]:
            total, options = x.clone(), AllreduceOptions()
            options.timeout = timedelta(seconds=timeout_s)
            return group.allreduce([total], options), total

        x.copy_(self._perform(begin, timeout_s))

    def all_gather(self, own: Tensor, timeout_s: float, out: Tensor | None = None) -> Tensor:
        """Gather as `WorldGroup` does; rows of dead ranks are NaN, or 0 for integers."""

        def begin(group: Any) -> tuple[Any, Tensor]:
            rows, options = own.new_empty((len(self.members), *own.shape)), AllgatherOptions()
            options.timeout = timedelta(seconds=timeout_s)
            return group.allgather([[*rows]], [own], options), rows

        found = self._perform(begin, timeout_s)
        rows = own.new_empty((self._size, *own.shape)) if out is None else out
        rows.fill_(torch.nan if rows.is_floating_point() else 0)
        rows[[*self.members]] = found
        return rows

    def broadcast(self, x: Tensor, timeout_s: float) -> None:
        def begin(group: Any) -> tuple[Any, Tensor]:
            copy, options = x.clone(), BroadcastOptions()
            options.timeout = timedelta(seconds=timeout_s)
            return group.broadcast([copy], options), copy

        x.copy_(self._perform(begin, timeout_s))

    def _perform(self, begin: Callable[[Any], tuple[Any, Tensor]], timeout_s: float) -> Tensor:
        """Repeat an operation until it succeeds for all living ranks; return its result.

        Raises:
            BrokenLinkError: a living rank did not take part in time, or this one was reported dead.
            LostStoreError: the store is gone.
        """
        with self._translate_store_errors():
            candidates = self._begin_operation()
            for attempt in range(self._size + SPARE_ATTEMPTS):
                prefix = f"{self._scope}{self._round}/{self._number}/{attempt}"
                self._agree_on_members(prefix, candidates, timeout_s)
                candidates = self.members
                found = self._try(begin, prefix, timeout_s, timeout_factor=2**attempt)
                if self._agree_on_success(prefix, found is not None, timeout_s):
                    assert found is not None, "another rank reported that this one's operation succeeded"
                    return found
                self._group = None
        raise BrokenLinkError(f"the operation failed {attempt + 1} times")

    def _begin_operation(self) -> Collection[int]:
        """Count an operation; return the ranks that may take part."""
        self._number += 1
        self._published_keys.append([])
        self._delete_old_keys()
        return self.members if self._number > 1 else range(self._size)

    def _find_absent(self, ranks: Collection[int]) -> set[int]:
        return self._liveness.find_absent(ranks, self._round)

    def name_next_arrival(self, rank: int) -> str:
        """Return the key that a rank has set if it waits in the operation that this one will begin next."""
        return f"{self._round}/{self._number + 1}/0/here/{rank}"

    def _agree_on_members(self, prefix: str, candidates: Collection[int], timeout_s: float) -> None:
        """Agree on the members of an attempt."""
        self._publish(f"{prefix}/here/{self._rank}", "none" if self._group is None else self._group_name)
        present = self._wait_for_ranks(f"{prefix}/here", candidates, timeout_s)
        present -= self._find_absent(present)
        agreed = self._agree(f"{prefix}/members", ",".join(map(str, sorted(present))))
        members = tuple(int(rank) for rank in agreed.split(",") if rank)
        if self._rank not in members:
            raise ExcludedRankError(_EXCLUDED)
        # A rank that has come back since the last operation is not in the old group, even if it was a member.
        if len(self._read(f"{prefix}/here", members)) > 1 or members != self.members:
            self._group = None
        self.members = members

    def _try(
        self, begin: Callable[[Any], tuple[Any, Tensor]], prefix: str, timeout_s: float, timeout_factor: int
    ) -> Tensor | None:
        """Return the result of an operation; None if it failed, which drops the group and so ends the others' waits."""
        try:
            if self._group is None:
                self._group = self._create_group(prefix, min(GROUP_S * timeout_factor, timeout_s))
                self._group_name = prefix
            work, found = begin(self._group)
            if not self._wait_while_all_live(work.is_completed):
                abort_gloo_group(self._group)
            work.wait()
        except RuntimeError:
            self._group = None
            return None
        return found

    def _create_group(self, name: str, timeout_s: float) -> Any:
        """Create the members' group in a thread, which is left to its timeout if one of them fails meanwhile."""
        pool = ThreadPoolExecutor(1, "group")
        group = pool.submit(self._make, name, self.members, timeout_s)
        pool.shutdown(wait=False)
        if not self._wait_while_all_live(group.done):
            raise RuntimeError("a member has failed")
        return group.result()

    def _wait_while_all_live(self, is_done: Callable[[], bool]) -> bool:
        """Wait for something that has its own timeout; return False if a member fails before."""
        for _ in self._keep_waiting({*self.members} - {self._rank}):
            if is_done() or self._find_absent(self.members):
                break
        return is_done()

    def _keep_waiting(self, ranks: set[int]) -> Iterator[bool]:
        """Pause between the turns of a loop that waits for some ranks, and declare dead those that do not respond.

        Yields:
            Whether all of them have answered that they are on their way.
        """
        began, pause_s, are_coming = monotonic(), POLL_INTERVALS_S[0], False
        asked = began
        while True:
            yield are_coming
            sleep(pause_s)
            pause_s = min(2 * pause_s, POLL_INTERVALS_S[1])
            waited_s, detector = monotonic() - began, self._detector
            # Ever less often: the slowest node of an asynchronous run may take hours.
            if detector is None or waited_s < detector.first_question_s or monotonic() - asked < waited_s / 8:
                continue
            late = {rank: self._liveness.read(rank).number for rank in ranks}
            answers = detector.ask(ranks - self._find_absent(ranks), waited_s)
            asked, are_coming = monotonic(), Status.STUCK not in answers.values()
            for rank, status in answers.items():
                if status is Status.SILENT and not self._liveness.is_dead(self._rank):
                    self._liveness.declare_dead(rank, late[rank], f"node {rank} is left out: {NO_ANSWER}")

    def _agree_on_success(self, prefix: str, succeeded: bool, timeout_s: float) -> bool:
        """Agree on whether an operation succeeded."""
        self._publish(f"{prefix}/done/{self._rank}", "yes" if succeeded else "no")
        reported = self._wait_for_ranks(f"{prefix}/done", self.members, timeout_s)
        answers = self._read(f"{prefix}/done", reported)
        return self._agree(f"{prefix}/verdict", "yes" if answers == {b"yes"} else "no") == "yes"

    def _wait_for_ranks(self, prefix: str, ranks: Collection[int], timeout_s: float) -> set[int]:
        """Wait until each rank has set its key or is dead; return those that have set it."""
        began, silent = monotonic(), set(ranks)
        for are_coming in self._keep_waiting(silent):
            if self._store.check([f"{prefix}/{rank}" for rank in sorted(silent)]):
                break
            # In this order, so that what a rank published before it failed still counts.
            dead = self._find_absent({self._rank, *silent})
            silent -= {rank for rank in silent if self._store.check([f"{prefix}/{rank}"])}
            if self._rank in dead:
                raise ExcludedRankError(_EXCLUDED)
            if silent <= dead:
                return set(ranks) - silent
            if self._failed():
                raise BrokenLinkError("another node failed")
            if monotonic() - began <= timeout_s * (self._size if are_coming else 1):
                continue
            if self._detector is None or are_coming:
                raise BrokenLinkError(f"{NO_ANSWER} of node {min(silent - dead)}, which is not known to have failed")
            for rank, status in self._detector.ask(silent - dead).items():
                if status is not Status.ON_ITS_WAY:
                    self._liveness.declare_dead(
                        rank, report=f"node {rank} is left out: {NO_ANSWER} in {timeout_s:.0f} s"
                    )
        return set(ranks)

    def _read(self, prefix: str, ranks: Collection[int]) -> set[bytes]:
        """Return what some ranks have published. Not by `get`, which would wait for a key that is deleted by now."""
        return {self._store.compare_set(f"{prefix}/{rank}", "?", "?") for rank in ranks}

    def _publish(self, key: str, value: str) -> None:
        self._store.set(key, value)
        self._published_keys[-1].append(key)

    def _agree(self, key: str, own: str) -> str:
        """Publish a value unless another rank was first; return the published one."""
        published = self._store.compare_set(key, "", own)
        if self._rank == min(self.members):
            self._published_keys[-1].append(key)
        return str(published.decode())

    def _delete_old_keys(self) -> None:
        """Delete the keys that this rank set for operations that all ranks have finished."""
        while len(self._published_keys) > _KEPT_OPERATIONS:
            for key in self._published_keys.popleft():
                self._store.delete_key(key)

    @contextmanager
    def _translate_store_errors(self) -> Iterator[None]:
        """Raise LostStoreError if the store fails in this context."""
        try:
            yield
        except RuntimeError as error:
            raise LostStoreError(describe_error(error)) from error

    def leave(self) -> None:
        """Report that this rank has finished; rank 0, which may host the store, waits for the others."""
        with suppress(RuntimeError, BrokenLinkError):
            self._store.set(f"left/{self._rank}", "1")
            if self._rank == 0 and not self._failed():
                self._wait_for_ranks("left", self.members, LEAVING_S)

    def close(self) -> None:
        self._group = None
