"""Lets a rank leave a job with `survive`, with a reason, so that its end is neither the job's failure nor its success.

A rank leaves if its host is in trouble, or if it ends its training in a minority. It writes the reason to the `Roster`.
Its supervisor reads the reason there, and does not start the rank again.
"""

import logging
from collections.abc import Iterable
from contextlib import suppress

from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_event
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.health.own_trouble import INTERRUPTION, describe_own_trouble
from decentral.runtime.launch.supervision.roster import Roster
from decentral.runtime.launch.world import World
from decentral.runtime.transport.store.errors import StoreError


def report_own_trouble(world: World, error: BaseException | None) -> str | None:
    """Tell the supervisor if an error is this host's own trouble, and return the trouble, such as `has a full disk`.

    Return None if the other nodes are not to go on without this rank. On one machine, all ranks have the same disk and
    memory, so only an interruption counts. It is not reported there: the supervisor decides about the other ranks.
    """
    trouble = describe_own_trouble(error) if world.transport.survive else None
    if trouble is None or world.one_machine:
        return trouble if trouble == INTERRUPTION else None
    with suppress(StoreError):
        Roster(world.shared_store).report_leave(world.job.rank, trouble)
    return trouble


def leave_on_trouble(world: World, error: BaseException, drivers: Iterable[RankDriver]) -> None:
    """Take this rank out of its runs if an error is its host's own trouble, so that the other nodes go on at once."""
    if trouble := report_own_trouble(world, error):
        for driver in drivers:
            driver.leave(f"it {trouble}")


def report_minority(world: World, health: NodeHealth | None) -> None:
    """If a node ends its training without the quorum, warn the user, and keep the node from counting as finished."""
    if health is None or not health.survives or health.stands_for_job:
        return
    reason = f"has ended {health.describe_minority()}"
    if world.ranks.is_first:
        line = f"node {world.rank} {reason}, so its model is not the job's; look on the other hosts"
        log_event(logging.WARNING, "minority", line, node=world.rank)
    with suppress(StoreError):
        Roster(world.shared_store).report_leave(world.job.rank, reason)
