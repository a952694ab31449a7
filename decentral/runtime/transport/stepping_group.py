"""The all-reduce of a few ranks in an asynchronous run that survives failures, over those of them that step.

Operations are numbered in each segment. A member that has made its steps is known by its wait in a collective of all
ranks. One that comes back publishes the number of its first operation, which no other member has begun by then.
"""

from collections.abc import Collection

from torch import Tensor

from decentral.runtime.transport.fault_tolerant_group import FaultTolerantGroup
from decentral.runtime.transport.liveness import Incarnation


class SteppingGroup(FaultTolerantGroup):
    """Process group of some `ranks`, which shares the store of `world`, the group of all ranks."""

    def __init__(self, world: FaultTolerantGroup, ranks: tuple[int, ...]) -> None:
        super().__init__(
            world._rank, len(ranks), world._store, world._liveness, world._make, world._failed, world._detector
        )
        self._world, self._ranks, self.members, self._scope = world, ranks, ranks, f"among {ranks}/"
        self._joined_as: Incarnation | None = None  # None after a failed operation, whose number the others may keep

    def average(self, x: Tensor, out: Tensor, ranks: int, timeout_s: float) -> None:  # noqa: ARG002
        """Write the mean over the members that take part into `out`, which is x after an error."""
        out.copy_(x)
        with self._translate_store_errors():
            incarnation, joined_as, self._joined_as = self._liveness.read(self._rank), self._joined_as, None
            if self._round != self._world._round:
                self.begin_round(self._world._round)
                joined_as = incarnation if incarnation.first_round < self._round else None
            if joined_as != incarnation:
                self._join(incarnation)
        self.all_reduce(out, timeout_s)
        self._joined_as = incarnation
        out.div_(len(self.members))

    def _join(self, incarnation: Incarnation) -> None:
        self._store.delete_key(self._world.name_next_arrival(self._rank))  # if it failed after its last step
        self._number = -1
        while (begun := max(self._read_numbers("begun", self._ranks), default=0)) != self._number:
            self._number = begun
            self._store.set(f"{self._round}/first/{incarnation.number}/{self._rank}", str(begun + 1))

    def _begin_operation(self) -> Collection[int]:
        super()._begin_operation()
        self._store.set(f"{self._round}/begun/{self._rank}", str(self._number))
        return self._ranks

    def _find_absent(self, ranks: Collection[int]) -> set[int]:
        return super()._find_absent(ranks) | {rank for rank in ranks if not self._steps(rank)}

    def _steps(self, rank: int) -> bool:
        incarnation = self._liveness.read(rank)
        first = self._read_numbers(f"first/{incarnation.number}", [rank])
        has_joined = first[0] <= self._number if first else incarnation.first_round < self._round
        return has_joined and not self._store.check([self._world.name_next_arrival(rank)])

    def _read_numbers(self, name: str, ranks: Collection[int]) -> list[int]:
        return [int(number) for number in self._read(f"{self._round}/{name}", ranks) if number.isdigit()]
