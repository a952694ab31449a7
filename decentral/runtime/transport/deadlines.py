"""The one rule for how long a node waits for a transfer, on every transport.

A wait may take `timeout_s`, plus the time in which a slow network carries the bytes that travel meanwhile. It counts
from the end of the previous transfer, so a link is alive for as long as it finishes one transfer after the other,
however many are queued. Bytes stand in for the progress within a transfer, which gloo, MPI and NCCL do not show.
"""

SLOWEST_BYTES_PER_S = 10_000_000
"""Bandwidth of a 100 Mbit/s network, less its overhead."""


def extend_timeout_s(timeout_s: float, nbytes: float) -> float:
    """Return the seconds to wait for a transfer, during which `nbytes` have to pass one host's uplink."""
    return timeout_s + nbytes / SLOWEST_BYTES_PER_S
