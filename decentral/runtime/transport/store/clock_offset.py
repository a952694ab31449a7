"""Measures the offset of a rank's clock from rank 0's, by pings over the job's store."""

from collections.abc import Callable
from time import perf_counter_ns
from typing import NamedTuple

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import LostNeighborError

PINGS = 8


class ClockOffset(NamedTuple):
    """Offset of this rank's clock from rank 0's."""

    ahead_ns: int  # this rank's clock minus rank 0's
    round_trip_ns: int  # of the ping that was used; the error of the offset is at most half of it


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
        return offset_of([_ping(store, rank, ping, read_clock) for ping in range(PINGS)])
    except RuntimeError as error:
        raise LostNeighborError(f"node {rank} could not compare its clock with those of the others") from error


def _ping(store: Store, rank: int, ping: int, read_clock: Callable[[], int]) -> tuple[int, int, int]:
    sent_ns = read_clock()
    store.set(f"ask/{rank}/{ping}", "")
    rank0_ns = int(store.get(f"answer/{rank}/{ping}"))
    return sent_ns, rank0_ns, read_clock()


def offset_of(pings: list[tuple[int, int, int]]) -> ClockOffset:
    """Compute the offset from pings: time of the question, rank 0's time, and time of the answer."""
    sent_ns, rank0_ns, received_ns = min(pings, key=lambda ping: ping[2] - ping[0])
    ahead = (sent_ns + received_ns) // 2 - rank0_ns
    round_trip = received_ns - sent_ns
    # Ranks of one host share a clock, so an offset within the error of the ping is taken for 0.
    return ClockOffset(ahead if 2 * abs(ahead) > round_trip else 0, round_trip)
