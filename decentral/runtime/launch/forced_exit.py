"""Ends a rank from a background thread, when its training thread waits, as on a GPU, and cannot be interrupted."""

import os
import sys
from threading import Thread
from typing import NoReturn

from decentral.errors import DecentralError, LostNeighborError
from decentral.runtime.launch.world import World
from decentral.runtime.transport.gpu.transfer_watch import Explain

STORE_PATIENCE_S = 2.0
"""Seconds that `end_rank` waits for the store, whose host may be the very node that does not answer."""


def end_rank(world: World, epoch: int, error: DecentralError, explain: Explain = lambda error: error) -> NoReturn:
    """Report an error and end this process, from another thread, since the training thread cannot be interrupted.

    Args:
        epoch: the number of the run in the job.
        explain: returns the error with what the store knows about its cause.
    """
    from decentral.runtime.launch.launchers.torchrun import write_error_file  # which imports torch's launcher

    def consult_store() -> None:
        nonlocal error
        unexplained = error
        error = explain(error) if isinstance(error, LostNeighborError) else error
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
