"""Collects from all ranks which transports carried a run's messages, for the run's results."""

from collections.abc import Iterable
from math import isfinite

from decentral.runtime.drivers.driver import Driver

_WIDTH = 80  # bytes for the names of one rank
_SEPARATOR = "; "


def gather_transports(driver: Driver, names: Iterable[str]) -> str | None:
    """Return the transports of all ranks in words, such as `gloo and shared memory`; None if there are none.

    Args:
        driver: driver of one node; all nodes call this together.
        names: names of the transports that this node has used.
    """
    # A driver gathers numbers only, so each byte travels as a float. The row of a failed node is not finite.
    padded = _SEPARATOR.join(sorted(names)).encode()[:_WIDTH].ljust(_WIDTH)
    rows = driver.gather({driver.hosted_nodes[0]: [float(byte) for byte in padded]})
    texts = [bytes(map(int, row)).decode().strip() for row in rows if isfinite(row[0])]
    all_names = {name for text in texts for name in text.split(_SEPARATOR) if name}
    return " and ".join(sorted(all_names)) or None
