"""Lets all ranks of a run end with the error of the one that failed first."""

from collections.abc import Iterator
from contextlib import contextmanager

from decentral.config.user_code import describe_error
from decentral.errors import DecentralError, DivergedError, LostNeighborError, PreemptedError
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.supervision.leaving import leave_on_trouble
from decentral.runtime.launch.supervision.roster import Roster
from decentral.runtime.launch.world import World


@contextmanager
def share_faults(world: World, epoch: int, driver: RankDriver) -> Iterator[None]:
    """Report an error within the context to the other ranks, and raise it with the first fault of any of them.

    Under `survive`, they go on without a host that has trouble of its own.
    """
    try:
        yield
    except PreemptedError:
        raise
    except (Exception, KeyboardInterrupt) as error:
        leave_on_trouble(world, error, [driver])
        if driver.is_left_out or not isinstance(error, Exception):
            raise
        if not isinstance(error, DecentralError):
            _claim_report(world, DecentralError.exit_code)
            world.report(epoch, DecentralError(f"node {world.rank} failed: {describe_error(error)}"))
            raise
        is_read_elsewhere = world.transport.survive and not world.one_machine
        if is_read_elsewhere and not error.echo and not str(error).startswith("node "):
            error.args = (f"node {world.rank} failed: {error}",)
        world.report(epoch, error)
        cause = _add_first_cause(error, world.first_fault(epoch))
        if not cause.echo:
            _claim_report(world, cause.exit_code)
        raise cause from error


def _claim_report(world: World, code: int) -> None:
    """Keep this host's supervisors from saying why the job ends, since this rank does."""
    if world.transport.survive:
        Roster(world.shared_store).claim_report(code)


def _add_first_cause(error: DecentralError, first: tuple[int, str] | None) -> DecentralError:
    """Replace the error of a lost neighbor by the first fault that a node reported, if there is one."""
    if first is None or first[1] == str(error):
        return error
    if not isinstance(error, LostNeighborError):
        error.echo = first[0] == error.exit_code
        return error
    code, text = first
    if code == LostNeighborError.exit_code:
        return LostNeighborError(f"{error}; before that: {text}")
    cause = DivergedError(text) if code == DivergedError.exit_code else DecentralError(text)
    cause.exit_code = code
    cause.echo = True
    return cause
