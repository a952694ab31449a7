"""Names of what carried a run's messages, from all of its ranks."""

from collections.abc import Iterable
from math import isfinite

from decentral.runtime.drivers.driver import Driver

_WIDTH = 80  # bytes for the names of one rank
_SEPARATOR = "; "


def gather_transports(driver: Driver, names: Iterable[str]) -> str | None:
    """Return the names of all ranks, such as `gloo and shared memory`; None if there are none.

    Args:
        driver: driver of one node; all nodes call this together.
        names: names of this node.
    """
    text = _SEPARATOR.join(sorted(names)).encode()[:_WIDTH].ljust(_WIDTH)
    rows = driver.gather({driver.hosted_nodes[0]: [*map(float, text)]})
    texts = [bytes(map(int, row)).decode().strip() for row in rows if isfinite(row[0])]
    return " and ".join(sorted({name for text in texts for name in text.split(_SEPARATOR) if name})) or None
