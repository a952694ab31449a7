"""The one rule for how long a node waits for a transfer, on every transport.

A wait may take `timeout_s`, plus the time in which the network carries the bytes that travel meanwhile. It counts from
the end of the previous transfer, so a link is alive for as long as it finishes one transfer after the other, however
many are queued. Bytes stand in for the progress within a transfer, which gloo, MPI and NCCL do not show.

The bandwidth of a real network is unknown or may drop, and a node may wait for a neighbor whose own links are slow. So
across a network every wait gets a *grace*, which makes it as long as those of torch's process groups.
"""

from math import inf
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # the hook for DDP starts without pydantic
    from decentral.config import Transport

PATIENCE_S = 1800.0
"""Seconds for which torch's process groups wait."""
SLOWEST_BYTES_PER_S = 10_000_000
"""Bandwidth that is assumed unless a lower one is known: that of a 100 Mbit/s network, less its overhead."""


def extend_timeout_s(timeout_s: float, nbytes: float, bytes_per_s: float = inf) -> float:
    """Return the seconds to wait for a transfer, during which `nbytes` have to pass one host's uplink.

    Args:
        bytes_per_s: the least bandwidth that the network is known to give a transfer.
    """
    return timeout_s + nbytes / min(bytes_per_s, SLOWEST_BYTES_PER_S)


def compute_grace_s(transport: "Transport") -> float:
    """Return the seconds by which a transfer across a network may exceed `timeout_s`.

    A `timeout_s` that the user has set is kept, since nothing else finds a node that hangs. Under `survive` heartbeats
    do, so a transfer between two healthy nodes always gets the grace.
    """
    if "timeout_s" in transport.model_fields_set and not transport.survive:
        return 0.0
    return max(PATIENCE_S - transport.timeout_s, 0.0)
