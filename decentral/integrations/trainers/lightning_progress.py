"""Lets a restarted rank of Lightning's Trainer go on at the job's batch, as if from a checkpoint of that batch."""

from collections.abc import Mapping
from typing import Any

from decentral.errors import ExcludedNodeError
from decentral.integrations.loop.wrapped_model import WrappedModel

_BATCHES = "epoch_loop.batch_progress"
_DECIDING_CALLBACKS = "EarlyStopping", "ModelCheckpoint"


class TrainerProgress:
    """What a node that rejoins takes from a neighbor beside the model: counters, schedulers and the loss scale."""

    def __init__(self, trainer: Any, wrapped: WrappedModel) -> None:
        self._trainer = trainer
        self._wrapped = wrapped
        wrapped.optimizer.register_state(lightning=self)

    def _list_parts(self) -> list[Any]:
        trainer = self._trainer
        callbacks = [callback for callback in trainer.callbacks if type(callback).__name__ in _DECIDING_CALLBACKS]
        return [trainer.precision_plugin, *(config.scheduler for config in trainer.lr_scheduler_configs), *callbacks]

    def state_dict(self) -> dict[str, Any]:
        """Return the state before the batch that the Trainer has just fetched."""
        loop = self._trainer.fit_loop.state_dict()
        batches = loop[_BATCHES]
        batches["is_last_batch"] = False
        for counts in (batches["total"], batches["current"]):
            counts["ready"] = counts["completed"]
        return {"loop": loop, "parts": [part.state_dict() for part in self._list_parts()]}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self._trainer.fit_loop.load_state_dict(state_dict["loop"])
        for part, state in zip(self._list_parts(), state_dict["parts"], strict=True):
            part.load_state_dict(state)

    def begin_training(self) -> None:
        """Come back to the job, if this process was started again. Only now can the Trainer's loop be moved."""
        if self._wrapped.world.returns:
            self._wrapped.watcher.prepare()

    def begin_batch(self) -> None:
        """Help other nodes to rejoin; raise ExcludedNodeError if this one has to, for which it must start anew."""
        wrapped = self._wrapped
        if not wrapped.replica.node.is_prepared and (wrapped.optimizer.loop.is_behind or wrapped.watcher.prepare()):
            raise ExcludedNodeError(
                f"node {wrapped.world.rank} was evicted, and Lightning rejoins only in a new process"
            )
