"""The places of a job: how many there are, which supervisor runs the rank of each, and how a newcomer gets one.

Each claim of a place has a number, and is a key that is written only once; so of two supervisors that come together,
one gets it. A claim holds until it is released, or no chain of sessions leads to its supervisor any more.
"""

from collections.abc import Collection
from time import monotonic, sleep
from typing import NamedTuple

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import ConfigError
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.transport.store.operations import read_number
from decentral.runtime.transport.survival.liveness import Liveness
from decentral.runtime.transport.tcp import endpoint

NEWS_S = 2.0
"""Seconds in which all have heard of a supervisor that has just joined."""
_LOOK_S = 0.05
_STARTING = "places/starting"
_MOST = "places/most"


def announce_start(store: Store, ranks: int) -> None:
    """Record how many ranks start a script's job."""
    store.set(_STARTING, str(ranks))


def count_starting(store: Store) -> int:
    """Return what `announce_start` has recorded, once it has."""
    return int(store.get(_STARTING))


def open_places(store: Store, max_nodes: int, ranks_per_node: int = 1) -> list[int]:
    """Give a script's job the places of so many nodes, and return the vacant ones.

    Raises:
        ConfigError: more nodes start the job, or another rank has given another number.
    """
    starting = count_starting(store)
    if not isinstance(max_nodes, int) or (places := max_nodes * ranks_per_node) < starting:
        found = f"{starting} ranks" if ranks_per_node == 1 else f"{starting // ranks_per_node} nodes"
        raise ConfigError(f"found max_nodes={max_nodes!r}; required: at least the {found} that start the job")
    if (agreed := int(store.compare_set(_MOST, "", str(places)))) != places:
        raise ConfigError(
            f"found max_nodes={max_nodes}, and {agreed / ranks_per_node:g} at another rank; give all the same"
            + ", and start as many ranks on each host" * (ranks_per_node > 1)
        )
    return [*range(starting, places)]


def count_places(store: Store, declared: int) -> int:
    """Return the number of a job's places: as many as its start has declared, unless its script has opened more."""
    return max(read_number(store, _MOST), declared)


class _Claim(NamedTuple):
    number: int  # from 1; 0 if the place was never claimed
    holder: str = ""  # the id of a supervisor's endpoint
    version: int = 0  # of the rank's liveness at that time


class Claims:
    """One supervisor's view of who runs which rank."""

    def __init__(self, job: JobStore) -> None:
        self._mesh = job.mesh
        self._store = job.store.select("claims")
        self._liveness = Liveness(job.store)
        self._latest: dict[int, _Claim] = {}
        self._own: dict[int, int] = {}  # by rank, the number of the claim

    def claim(self, ranks: Collection[int]) -> int | None:
        """Take the first of some ranks that nobody runs, and return it; None if there is none.

        It waits until a supervisor that has lost power would be missed.
        """
        began = monotonic()
        while ranks:
            waited_s = monotonic() - began
            for rank in ranks:
                if self._is_free(rank, waited_s) and self._take(rank):
                    return rank
            if waited_s > endpoint.SILENT_S + NEWS_S:
                break
            sleep(_LOOK_S)
        return None

    def _is_free(self, rank: int, waited_s: float) -> bool:
        claim = self._read(rank)
        if self._is_released(rank, claim):
            return True
        is_new = self._liveness.read_version(rank) == claim.version  # its holder may not be known everywhere yet
        return claim.holder not in self._mesh.reachable and (waited_s > NEWS_S or not is_new)

    def _take(self, rank: int) -> bool:
        number = self._latest[rank].number + 1
        own = f"{self._mesh.endpoint.id} {self._liveness.read_version(rank)}"
        if self._store.compare_set(f"{rank}/{number}", "", own).decode() != own:
            return False
        self._own[rank] = number
        return True

    def _read(self, rank: int) -> _Claim:
        """Return the latest claim of a rank. Its holder may change when the parts of a partition meet."""
        number = self._latest.get(rank, _Claim(0)).number
        while self._store.check([f"{rank}/{number + 1}"]):
            number += 1
        holder, version = self._store.get(f"{rank}/{number}").decode().split() if number else ("", "0")
        self._latest[rank] = _Claim(number, holder, int(version))
        return self._latest[rank]

    def _is_released(self, rank: int, claim: _Claim) -> bool:
        return not claim.number or self._store.check([f"{rank}/{claim.number}/released by {claim.holder}"])

    def was_claimed(self, rank: int) -> bool:
        """Whether some supervisor has run a rank, and may come back for it."""
        return self._read(rank).number > 0

    def pop_taken(self) -> list[int]:
        """Return those of this supervisor's ranks that another one has taken meanwhile, and forget them."""
        own_id = self._mesh.endpoint.id
        taken = [rank for rank, number in self._own.items() if self._read(rank)[:2] != (number, own_id)]
        for rank in taken:
            del self._own[rank]
        return taken

    def release(self, rank: int) -> None:
        """Leave a rank to whoever claims it."""
        if rank in self._own:
            self._store.set(f"{rank}/{self._own.pop(rank)}/released by {self._mesh.endpoint.id}", "1")

    def list_held(self, size: int) -> list[int]:
        """Return the ranks that some supervisor runs which can be reached."""
        claims = {rank: self._read(rank) for rank in range(size)}
        reachable = self._mesh.reachable
        return [rank for rank, each in claims.items() if each.holder in reachable and not self._is_released(rank, each)]
