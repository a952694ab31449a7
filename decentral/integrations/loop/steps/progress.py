"""Tells the other ranks how far this rank's script is, through the reports of its wrapped models."""

from collections.abc import Callable, Sequence
from time import monotonic
from typing import TYPE_CHECKING

from decentral.errors import LostNeighborError
from decentral.runtime.coordination import barrier
from decentral.runtime.coordination.reporter import Progress

if TYPE_CHECKING:
    from decentral.integrations.loop.wrapped_model import WrappedModel


class ScriptProgress:
    """Reads the progress of all wrapped models of a rank. Any thread may call the methods.

    Args:
        list_wrapped: returns the wrapped models that still exist.
    """

    def __init__(self, list_wrapped: Callable[[], Sequence["WrappedModel"]]) -> None:
        self._list_wrapped = list_wrapped

    def read(self, run_number: int) -> Progress | None:
        """Return the progress for the report of one model; None if that is gone.

        It has the begun rounds of all models, so that a rank in `finish_steps` sees them as of one moment.
        """
        models = self._list_wrapped()
        wrapped = next((model for model in models if model.run_number == run_number), None)
        if wrapped is None:
            return None
        begun_rounds = {str(model.run_number): model.replica.committed for model in models}
        waits_since = min((since for model in models if (since := _find_wait(model)) is not None), default=None)
        position = wrapped.average.position
        since = _find_wait(wrapped)
        if since is not None and monotonic() - since > barrier.LOOK_S and not wrapped.replica.is_asynchronous:
            position = max(position, position._replace(rounds=wrapped.replica.committed, averages=0))
        return Progress(position, wrapped.replica.step_count, begun_rounds, waits_since)

    def send_if_awaited(self) -> None:
        """Send the reports for which other ranks wait. Each step calls this before it communicates."""
        for wrapped in self._list_wrapped():
            wrapped.driver.coordination.reporter.send_if_awaited()

    def explain_lost_collective(self, error: LostNeighborError) -> LostNeighborError | None:
        """Return an error that says why a collective of torch has lost a node; None if no step waits in it."""
        for wrapped in self._list_wrapped():
            if wrapped.watcher.waits_since is not None:
                return wrapped.driver.coordination.explain_loss(error, range(wrapped.world.size))
        return None


def _find_wait(wrapped: "WrappedModel") -> float | None:
    """Return since when a model's step waits for a neighbor, on the host or on the GPU; None if it does not."""
    return wrapped.watcher.waits_since or wrapped.driver.watch.waits_since
