"""Lets all ranks of a run end with the error of the rank that failed first.

When one rank fails, the other ranks only see that they have lost a neighbor. So each rank reports its error as the
cause of the run's end, and reads which one was first. An error that another rank tells the user is marked as an `echo`.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from decentral.config.user_code import describe_error
from decentral.errors import DecentralError, DivergedError, LostNeighborError, PreemptedError
from decentral.runtime.coordination.ending import Cause
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World


@contextmanager
def share_faults(world: World, epoch: int, driver: RankDriver) -> Iterator[None]:
    """Report an error raised within the context to the other ranks, and raise it with the run's first fault.

    A rank that is evicted reports nothing, since the other nodes go on without it.

    Args:
        epoch: number of the run in this job.
    """
    try:
        yield
    except PreemptedError:
        raise
    except (Exception, KeyboardInterrupt) as error:
        if driver.is_evicted or not isinstance(error, Exception):
            raise
        if not isinstance(error, DecentralError):
            _claim_report(world, DecentralError.exit_code)
            world.report(epoch, DecentralError(f"node {world.rank} failed: {describe_error(error)}"))
            raise
        is_read_elsewhere = world.transport.survive and not world.one_machine
        if is_read_elsewhere and not error.echo and not str(error).startswith("node "):
            error.args = (f"node {world.rank} failed: {error}",)
        world.report(epoch, error)
        cause = _add_first_cause(error, world.open_ending(epoch).find_failure())
        if not cause.echo:
            _claim_report(world, cause.exit_code)
        raise cause from error


def _claim_report(world: World, code: int) -> None:
    """Keep this host's supervisors from telling the user why the job ends with exit code `code`; this rank does."""
    if world.transport.survive:
        world.open_ending().claim_report(code)


def _add_first_cause(error: DecentralError, first: Cause | None) -> DecentralError:
    """Return the error that this rank should raise, given the first fault that any node has reported.

    The error of a lost neighbor is replaced by the first fault, or extended by it if that was a lost neighbor too. Any
    other error is kept, and marked as an echo if the first fault is another error with the same exit code. `first` is
    None if no fault was reported.
    """
    if first is None:
        return error
    code, text, _ = first
    if text == str(error):
        return error
    if not isinstance(error, LostNeighborError):
        error.echo = code == error.exit_code
        return error
    if code == LostNeighborError.exit_code:
        return LostNeighborError(f"{error}; before that: {text}")
    cause = DivergedError(text) if code == DivergedError.exit_code else DecentralError(text)
    cause.exit_code = code
    cause.echo = True
    return cause
