"""How a rank ends before its job: by an error that is its host's own, or in a minority.

The rank records its `Fate`, so that its supervisor takes its end for neither the job's failure nor its success.
"""

import logging
from collections.abc import Iterable
from contextlib import suppress

from decentral.errors import ConfigError, DivergedError, LostNeighborError, PreemptedError
from decentral.runtime.coordination.ending import Exit, Fate
from decentral.runtime.events import log_event
from decentral.runtime.health.own_trouble import INTERRUPTION, describe_own_trouble, is_killed_worker, summarize_error
from decentral.runtime.launch.world import World
from decentral.runtime.survival.driver import SurvivingDriver
from decentral.runtime.survival.health import SurvivingHealth
from decentral.runtime.survival.protocol.liveness import was_linked
from decentral.runtime.transport.store.errors import StoreError

_ERRORS_WITH_RULES = LostNeighborError, DivergedError, PreemptedError


def report_own_trouble(world: World, error: BaseException) -> str | None:
    """Tell the supervisor if an error is this host's own trouble, and return the trouble, such as `has a full disk`.

    Return None if the other nodes are not to go on without this rank. On one machine, all ranks have the same disk and
    memory, so only an interruption counts. It is not reported there: the supervisor decides about the other ranks.
    """
    trouble = describe_own_trouble(error)
    if world.one_machine:
        return trouble if trouble == INTERRUPTION else None
    with suppress(StoreError):
        if (own := Exit(Fate.TROUBLE, trouble) if trouble else _find_own_failure(world, error)) is not None:
            trouble = own.reason
            world.open_ending().report_exit(world.job.rank, *own)
    return trouble


def _find_own_failure(world: World, error: BaseException) -> Exit | None:
    """Return the exit of a rank whose exception concerns only its host; None if the exception ends the job."""
    has_own_rule = not isinstance(error, Exception) or isinstance(error, _ERRORS_WITH_RULES)
    is_own = is_killed_worker(error) or (world.transport.independent_hosts and not has_own_rule)
    if not is_own or not was_linked(world.store, world.rank):
        return None
    fate = Fate.TROUBLE if isinstance(error, ConfigError) else Fate.FAILED  # a new process would be refused again
    return Exit(fate, f"has failed with {summarize_error(error)}")


def leave_on_trouble(world: World, error: BaseException, drivers: Iterable[SurvivingDriver]) -> None:
    """Take this rank out of its runs if an error is its host's own trouble, so that the other nodes go on at once."""
    if trouble := report_own_trouble(world, error):
        for driver in drivers:
            driver.leave(f"it {trouble}")


def report_minority(world: World, health: SurvivingHealth) -> None:
    """If a node ends its training without the quorum, warn the user, and keep the node from counting as finished."""
    if health.finish_as_job():
        return
    reason = f"finished {health.describe_minority()}"
    if world.ranks.is_first:
        line = f"node {world.rank} {reason}, so its model is not the job's model; look for that on the other hosts"
        log_event(logging.WARNING, "minority", line, node=world.rank)
    with suppress(StoreError):
        world.open_ending().report_exit(world.job.rank, Fate.MINORITY, reason)
