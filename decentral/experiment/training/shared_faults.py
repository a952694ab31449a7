"""Lets all ranks of a run end with the error of the one that failed first."""

from collections.abc import Iterator
from contextlib import contextmanager

from decentral.config.user_code import describe_error
from decentral.errors import DecentralError, DivergedError, LostNeighborError, PreemptedError
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World


@contextmanager
def share_faults(world: World, epoch: int, driver: RankDriver) -> Iterator[None]:
    """Report an error within the context to the other ranks, and raise it with the first fault of any of them."""
    try:
        yield
    except PreemptedError:
        raise
    except DecentralError as error:
        if driver.is_left_out:  # the others go on
            raise
        world.report(epoch, error)
        raise _add_first_cause(error, world.first_fault(epoch)) from error
    except Exception as error:
        world.report(epoch, DecentralError(f"node {world.rank} failed: {describe_error(error)}"))
        raise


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
    cause.exit_code, cause.echo = code, True
    return cause
