"""Records how many places a job has, and which supervisor runs each. A place is the room for one rank.

The claims of a place are numbered, and each claim is a key of the store that can be written only once. So if two
supervisors claim a place together, only one gets it. A claim holds until it is released, or until its supervisor cannot
be reached any more, not even through other endpoints.
"""

import json
from collections.abc import Collection, Sequence
from time import monotonic, sleep
from typing import NamedTuple

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import ConfigError
from decentral.runtime.launch.supervision.host_memory import FOLDER
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.survival.protocol.liveness import Liveness
from decentral.runtime.transport.store.operations import read_number
from decentral.runtime.transport.tcp.listener import SILENT_S

NEWS_S = 2.0
"""Seconds within which all supervisors have heard of a supervisor that has just joined."""
_LOOK_S = 0.05
_STARTING = "places/starting"
_MAX_PLACES = "places/most"


def announce_start(store: Store, ranks: Sequence[int]) -> None:
    """Record which ranks start a job."""
    store.set(_STARTING, json.dumps([*ranks]))


def read_starting(store: Store) -> list[int]:
    """Return the ranks that start a job, in ascending order; wait until `announce_start` has recorded them."""
    return list(json.loads(store.get(_STARTING)))


def open_places(store: Store, max_nodes: int | None, ranks_per_node: int = 1) -> list[int]:
    """Give a script's job places for `max_nodes` nodes, and return the ranks whose places are vacant at the start.

    Raises:
        ConfigError: more than `max_nodes` nodes start the job, or another rank has given another `max_nodes`.
    """
    starting = read_starting(store)
    if starting[0] > 0 and (max_nodes or 0) * ranks_per_node <= starting[-1]:
        raise ConfigError(
            f"found max_nodes={max_nodes!r}, but this host starts the job as rank {starting[-1]}, its rank in its last "
            f"job; raise max_nodes, or delete the folder {FOLDER}"
        )
    if max_nodes is None:
        return []
    if not isinstance(max_nodes, int) or max_nodes * ranks_per_node < len(starting):
        required = f"{len(starting)} ranks" if ranks_per_node == 1 else f"{len(starting) // ranks_per_node} nodes"
        raise ConfigError(f"found max_nodes={max_nodes!r}; required: at least the {required} that start the job")
    places = max_nodes * ranks_per_node
    agreed = int(store.compare_set(_MAX_PLACES, "", str(places)))
    if agreed != places:
        advice = "use the same value on all ranks"
        if ranks_per_node > 1:
            advice += ", and start the same number of ranks on each host"
        raise ConfigError(f"found max_nodes={max_nodes}, but {agreed / ranks_per_node:g} on another rank; {advice}")
    return sorted({*range(places)}.difference(starting))


def count_places(store: Store, declared: int) -> int:
    """Return the number of a job's places: the `declared` number of ranks, unless `open_places` has made more."""
    return max(read_number(store, _MAX_PLACES), declared)


class _Claim(NamedTuple):
    """A supervisor's claim of one place."""

    number: int  # from 1; 0 if the place was never claimed
    holder: str = ""  # the id of a supervisor's endpoint
    version: int = 0  # the rank's `Liveness` version when the claim was made


class Claims:
    """Claims and releases ranks for one supervisor, and reads the claims of the other supervisors."""

    def __init__(self, job: JobStore) -> None:
        self._mesh = job.mesh
        self._store = job.store.select("claims")
        self._liveness = Liveness(job.store)
        self._latest: dict[int, _Claim] = {}
        self._claim_numbers: dict[int, int] = {}  # of this supervisor's claims, by rank

    def claim(self, ranks: Collection[int]) -> int | None:
        """Claim the first of `ranks` that no supervisor runs, and return it; None if all are taken.

        Before it returns None, it waits long enough to notice a supervisor whose host has lost power.
        """
        began = monotonic()
        while ranks:
            waited_s = monotonic() - began
            for rank in ranks:
                if self._is_free(rank, waited_s) and self._take(rank):
                    return rank
            if waited_s > SILENT_S + NEWS_S:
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
        """Try to write the next claim of a rank; return False if another supervisor was first."""
        number = self._latest[rank].number + 1
        value = f"{self._mesh.endpoint.id} {self._liveness.read_version(rank)}"
        if self._store.compare_set(f"{rank}/{number}", "", value).decode() != value:
            return False
        self._claim_numbers[rank] = number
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
        """Return the ranks that another supervisor has taken over from this one, and forget their claims."""
        own_id = self._mesh.endpoint.id
        taken = []
        for rank, number in self._claim_numbers.items():
            latest = self._read(rank)
            if latest.number != number or latest.holder != own_id:
                taken.append(rank)
        for rank in taken:
            del self._claim_numbers[rank]
        return taken

    def release(self, rank: int) -> None:
        """Give up this supervisor's claim of a rank, if it has one, so that another supervisor can claim the rank."""
        if rank in self._claim_numbers:
            number = self._claim_numbers.pop(rank)
            self._store.set(f"{rank}/{number}/released by {self._mesh.endpoint.id}", "1")

    def list_held(self, size: int) -> list[int]:
        """Return the ranks below `size` that are held by a supervisor which can be reached, this one included."""
        claims = {rank: self._read(rank) for rank in range(size)}
        reachable = self._mesh.reachable
        return [
            rank for rank, claim in claims.items() if claim.holder in reachable and not self._is_released(rank, claim)
        ]
