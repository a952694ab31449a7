"""Measures the offset of a rank's clock from rank 0's, by pings over the job's store."""

from collections.abc import Callable, Sequence
from time import perf_counter_ns
from typing import NamedTuple

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import LostNeighborError
from decentral.runtime.transport.store.errors import StoreError

PINGS = 8


class ClockOffset(NamedTuple):
    """Offset of this rank's clock from rank 0's."""

    ahead_ns: int  # this rank's clock minus rank 0's
    round_trip_ns: int  # of the ping that was used; the error of the offset is at most half of it


class Ping(NamedTuple):
    """The times of one question to rank 0 and its answer."""

    sent_ns: int  # by this rank's clock
    rank0_ns: int  # by rank 0's clock, when it answered
    received_ns: int  # by this rank's clock


def measure_clock_offset(
    store: Store, rank: int, size: int, read_clock: Callable[[], int] = perf_counter_ns
) -> ClockOffset:
    """Measure this rank's offset. All ranks call this together, once for each store; rank 0 answers them one by one.

    Rank 0's time is assumed to be that of the middle of the ping; the shortest ping counts.

    Raises:
        LostNeighborError: another rank did not answer within the store's own timeout.
    """
    try:
        if rank == 0:
            for other in range(1, size):
                for ping in range(PINGS):
                    store.get(f"ask/{other}/{ping}")
                    store.set(f"answer/{other}/{ping}", str(read_clock()))
            return ClockOffset(0, 0)
        return compute_offset([_ping(store, rank, ping, read_clock) for ping in range(PINGS)])
    except StoreError as error:
        raise LostNeighborError(f"node {rank} could not compare its clock with those of the others") from error


def _ping(store: Store, rank: int, ping: int, read_clock: Callable[[], int]) -> Ping:
    sent_ns = read_clock()
    store.set(f"ask/{rank}/{ping}", "")
    rank0_ns = int(store.get(f"answer/{rank}/{ping}"))
    return Ping(sent_ns, rank0_ns, read_clock())


def compute_offset(pings: Sequence[Ping]) -> ClockOffset:
    """Compute the offset from the ping with the shortest round trip."""
    sent_ns, rank0_ns, received_ns = min(pings, key=lambda ping: ping.received_ns - ping.sent_ns)
    ahead = (sent_ns + received_ns) // 2 - rank0_ns
    round_trip = received_ns - sent_ns
    # Ranks of one host share a clock, so an offset within the error of the ping is taken for 0.
    return ClockOffset(ahead if 2 * abs(ahead) > round_trip else 0, round_trip)
