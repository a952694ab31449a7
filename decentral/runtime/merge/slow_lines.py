"""Keeps a host with a slow line from holding up a merge: it gets the others' mean, and adds no model of its own.

Its training still reaches the others, through the streams. A merge after a long time of training includes every node.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import isnan
from statistics import median_low

from decentral.runtime.drivers.rank import RankDriver

TRAINING_SHARE = 0.25
"""The nodes wait for a slow line for up to this share of the time that they have trained since their last merge."""
LEAST_WAIT_S = 2.0
SLOWER = 4.0
"""A line is slow only if it takes so many times as long as the median line."""


def choose_listeners(rows: Sequence[Sequence[float]]) -> list[int]:
    """Return the nodes whose models are left out of a merge.

    Args:
        rows: for each node, the seconds that it needs to send its model, and for which it has trained; NaN if absent.
    """
    present = {node: row for node, row in enumerate(rows) if not isnan(row[0])}
    usual_s = median_low(sending_s for sending_s, _ in present.values())
    longest_trained_s = max(trained_s for _, trained_s in present.values())
    allowed_s = max(TRAINING_SHARE * longest_trained_s, SLOWER * usual_s, LEAST_WAIT_S)
    return [node for node, (sending_s, _) in present.items() if sending_s > allowed_s]


@contextmanager
def spare_slow_lines(driver: RankDriver, sending_s: float, trained_s: float) -> Iterator[list[int]]:
    """Leave the nodes of `choose_listeners` out of the sums in the context, and yield them. All nodes call this."""
    (node,) = driver.hosted_nodes
    listeners = choose_listeners(driver.gather({node: [sending_s, trained_s]}))
    driver.spare_lines(listeners)
    try:
        yield listeners
    finally:
        driver.spare_lines(())
