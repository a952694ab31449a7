"""Finds out whether a script that ends under `survive` ends with its job, or before it.

Python does not tell `sys.exit` from a script's last line. So the ranks meet at their end, and a rank leaves the job if
the others turn out to train on. It leaves at once if its supervisor has passed it a signal.
"""

from contextlib import suppress

from decentral.errors import LostNeighborError
from decentral.integrations.loop.wrapped_model import WrappedModel, find_ending_error
from decentral.runtime.coordination.barrier import SPARE_STEPS, Absence, Place
from decentral.runtime.coordination.ending import Fate
from decentral.runtime.survival.driver import SurvivingDriver
from decentral.runtime.transport.store.errors import StoreError

_CALL = "decentral.shutdown"
_REASON = "finished its script before the others"


def leave_if_early(wrapped: WrappedModel, driver: SurvivingDriver) -> None:
    """Let the other nodes go on without this one, if they are not done. Call this before the model is closed."""
    world = wrapped.world
    if find_ending_error() is not None:
        return
    ending = driver.coordination.ending
    with suppress(StoreError, LostNeighborError):  # the job ends anyway
        fate, reason = ending.read_exit(world.job.rank)
        if fate is Fate.TROUBLE:
            _leave(wrapped, driver, reason)
        elif wrapped.watcher.has_exited or _do_others_train_on(wrapped, driver):
            ending.report_exit(world.job.rank, Fate.EARLY, _REASON)
            _leave(wrapped, driver, _REASON)


def _leave(wrapped: WrappedModel, driver: SurvivingDriver, reason: str) -> None:
    wrapped.has_left = True
    driver.leave(f"it {reason}")


def _do_others_train_on(wrapped: WrappedModel, driver: SurvivingDriver) -> bool:
    replica = wrapped.replica
    transport = wrapped.world.transport
    position = wrapped.average.position
    if replica.has_ended or driver.leave_together():
        return False
    if replica.is_asynchronous and not position.loops:  # it counts its own steps, and serves slower nodes to their end
        return False
    if replica.node.is_in_segment:  # it has left a loop, in which the others may wait for its messages
        place = Place("end", _CALL, transport.patience_s, position, 0, spare_steps=SPARE_STEPS, is_repeated=True)
        reasons = {Absence.PAST, Absence.SILENT}
    else:
        if not replica.is_asynchronous:
            position = max(position, position._replace(rounds=replica.committed))
        place = Place("end", _CALL, transport.timeout_s, position, is_repeated=True)
        reasons = {Absence.PAST}
    outcome = driver.coordination.meet(place)
    return wrapped.world.ranks.any(_CALL, outcome.absence in reasons)
