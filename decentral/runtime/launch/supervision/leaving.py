"""How a rank ends before its job: by an error that is its host's own, in a minority, or from a background thread.

Under `survive`, the rank records its `Fate`, so that its supervisor takes its end for neither the job's failure nor its
success.
"""

import logging
import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from threading import Thread
from typing import NoReturn

from decentral.errors import ConfigError, DivergedError, LostNeighborError, PreemptedError
from decentral.runtime.coordination.ending import Exit, Fate
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_event
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.health.own_trouble import INTERRUPTION, describe_own_trouble, is_killed_worker, summarize_error
from decentral.runtime.launch.world import World
from decentral.runtime.transport.gpu.transfer_watch import Explain
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.survival.liveness import was_linked

STORE_PATIENCE_S = 2.0
"""Seconds that `end_rank` waits for the store, whose host may be the very node that does not answer."""

_ERRORS_WITH_RULES = LostNeighborError, DivergedError, PreemptedError


def report_own_trouble(world: World, error: BaseException | None) -> str | None:
    """Tell the supervisor if an error is this host's own trouble, and return the trouble, such as `has a full disk`.

    Return None if the other nodes are not to go on without this rank. On one machine, all ranks have the same disk and
    memory, so only an interruption counts. It is not reported there: the supervisor decides about the other ranks.
    """
    if not world.transport.survive or error is None:
        return None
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


def leave_on_trouble(world: World, error: BaseException, drivers: Iterable[RankDriver]) -> None:
    """Take this rank out of its runs if an error is its host's own trouble, so that the other nodes go on at once."""
    if trouble := report_own_trouble(world, error):
        for driver in drivers:
            driver.leave(f"it {trouble}")


def report_minority(world: World, health: NodeHealth | None) -> None:
    """If a node ends its training without the quorum, warn the user, and keep the node from counting as finished."""
    if health is None or not health.survives or health.finish_as_job():
        return
    reason = f"has ended {health.describe_minority()}"
    if world.ranks.is_first:
        line = f"node {world.rank} {reason}, so its model is not the job's; look on the other hosts"
        log_event(logging.WARNING, "minority", line, node=world.rank)
    with suppress(StoreError):
        world.open_ending().report_exit(world.job.rank, Fate.MINORITY, reason)


def end_rank(world: World, epoch: int, error: LostNeighborError, explain: Explain) -> NoReturn:
    """Report an error and end this process, from another thread, since the training thread cannot be interrupted.

    Args:
        epoch: the number of the run in the job.
        explain: returns the error with what the store knows about its cause.
    """
    from decentral.runtime.launch.launchers.torchrun import write_error_file  # which imports torch's launcher

    def consult_store() -> None:
        nonlocal error
        unexplained = error
        error = explain(error)
        first = world.open_ending(epoch).find_failure()
        if first is not None and first.rank != world.job.rank and error is unexplained:
            error = LostNeighborError(f"{error}; before that: {first.text}")
        world.report(epoch, error)

    thread = Thread(target=consult_store, name="decentral last report", daemon=True)
    thread.start()
    thread.join(STORE_PATIENCE_S)
    try:
        write_error_file(str(error))
        sys.stderr.write(f"decentral: {error}\n")
        sys.stderr.flush()
        sys.stdout.flush()
    finally:
        os._exit(error.exit_code)
