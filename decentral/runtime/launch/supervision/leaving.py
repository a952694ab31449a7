"""How a rank of a job with `survive` tells its supervisor that its end is neither the job's failure nor its success."""

import logging
from collections.abc import Iterable
from contextlib import suppress

from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_event
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.health.own_trouble import INTERRUPTION, describe_own_trouble
from decentral.runtime.launch.supervision.roster import Roster
from decentral.runtime.launch.world import World


def report_own_trouble(world: World, error: BaseException | None) -> str | None:
    """Return the trouble, as `has a full disk`, if the others are to go on without a rank that ends with an error.

    On one machine all ranks have the same disk and memory, and an interrupted rank leaves the rest to its supervisor.
    """
    trouble = describe_own_trouble(error) if world.transport.survive else None
    if trouble is None or world.one_machine:
        return trouble if trouble == INTERRUPTION else None
    with suppress(RuntimeError):
        Roster(world.shared_store).report_leave(world.job.rank, trouble)
    return trouble


def leave_on_trouble(world: World, error: BaseException, drivers: Iterable[RankDriver]) -> None:
    """Take this rank out of its runs if an error is its host's own trouble, so that the other nodes go on at once."""
    if trouble := report_own_trouble(world, error):
        for driver in drivers:
            driver.leave(f"it {trouble}")


def report_minority(world: World, health: NodeHealth | None) -> None:
    """Warn if a node ends its training with too few others to stand for the job, and keep it from counting as such."""
    if health is None or not health.survives or health.stands_for_job:
        return
    how = f"has ended {health.describe_minority()}"
    if world.ranks.is_first:
        line = f"node {world.rank} {how}, so its model is not the job's; look on the other hosts"
        log_event(logging.WARNING, "minority", line, node=world.rank)
    with suppress(RuntimeError):
        Roster(world.shared_store).report_leave(world.job.rank, how)
