"""Lets ranks that have taken all of their steps answer those that have not, as torch's `Join` does for DDP."""

from collections.abc import Sequence
from time import monotonic, sleep
from types import TracebackType

from torch import nn

from decentral.errors import ConfigError, LostNeighborError
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.runtime.launch.step_counts import StepCounts, choose_pause
from decentral.runtime.transport.store.operations import raise_number, read_number

_MANY = 1 << 60
"""More rounds than any run has; the store keeps the largest number, and this minus a number makes it the smallest."""


def join(models: Sequence[WrappedModel], counts: StepCounts) -> None:
    """Take part in the others' rounds with an unchanged step count of its own, until all ranks have joined.

    In such a round, the node mixes its model and takes no local step. All ranks leave with the same number of rounds,
    which does not depend on their pace: the largest that one of them had when it joined.

    Args:
        models: in the order in which the loop steps them.

    Raises:
        LostNeighborError: a rank failed, or none of the others began a round within `timeout_s`.
    """
    for model in models:
        model.optimizer.loop.check_outside("decentral.finish_steps")
        model.optimizer.loop.finish_left_loop()
        model.rounds.start_segment()  # also a rank without any step serves the others
        model.rounds.drain()
    models = [model for model in models if not model.rounds.is_asynchronous]
    if models and models[0].world.transport.survive:
        raise ConfigError(
            "decentral.finish_steps needs every rank, so it cannot be combined with `survive`; let all ranks end "
            "together by `for step in optimizer.steps(n)`"
        )
    meetings = [_Meeting(model) for model in models]
    for meeting in meetings:
        meeting.enter()
    with counts.ask() as read_begun:
        while not all(meeting.is_over for meeting in meetings):
            # In reverse: whoever has begun a round of a later model has begun that of the earlier ones before.
            for meeting in reversed(meetings):
                meeting.look(read_begun(meeting.number))
            due = next((meeting for meeting in meetings if meeting.is_due), None)
            if due is not None:
                due.take_part()
            elif not all(meeting.is_over for meeting in meetings):
                _wait(models[0], meetings, counts)
    for meeting in meetings:
        meeting.leave()


def _wait(model: WrappedModel, meetings: Sequence["_Meeting"], counts: StepCounts) -> None:
    """Wait a little for the others; raise LostNeighborError if that is in vain."""
    world = model.world
    since = max(meeting.active_at for meeting in meetings)
    waited_s = monotonic() - since
    if waited_s > world.transport.timeout_s:
        raise LostNeighborError(
            f"node {world.rank} waited {world.transport.timeout_s:g} s in decentral.finish_steps for the others, "
            "which neither trained nor joined; every rank must call it after its last step"
        )
    try:
        counts.check_others(model.run_number, "decentral.finish_steps")
    except LostNeighborError:
        if not all(meeting.has_all() for meeting in meetings):  # otherwise it has joined, and ended since
            raise
    with model.rounds.wait_since(since):
        sleep(choose_pause(waited_s))


class _Meeting:
    """One model's part in a call of `finish_steps`."""

    def __init__(self, model: WrappedModel) -> None:
        self._model = model
        self._rounds = model.rounds
        self._size = model.world.size
        model.join_count += 1
        self._store = model.world.run_store(model.run_number, f"join/{model.join_count}")
        self.number = model.run_number
        self._is_complete = False
        self._target = 0
        self._own = 0
        self.active_at = monotonic()

    def enter(self) -> None:
        """Publish this node's number of rounds, and then that it has joined."""
        self._rounds.abandon_round()
        self._own = self._rounds.round
        raise_number(self._store, "rounds", self._own)
        raise_number(self._store, "fewer than", _MANY - self._own)
        self._store.add("ranks", 1)

    def look(self, begun: int) -> None:
        """Look whether all ranks have joined, and up to which round this one has to go on.

        Args:
            begun: number of rounds that others have begun, read before: whoever has left this call begins further ones.
        """
        self._is_complete = self.has_all()
        joined = read_number(self._store, "rounds")
        self._target = joined if self._is_complete else max(begun, joined)

    def has_all(self) -> bool:
        """Return whether all ranks have joined."""
        return self._store.add("ranks", 0) == self._size

    @property
    def is_due(self) -> bool:
        """Whether another rank has more rounds, or has begun the next one."""
        return self._rounds.round < self._target

    @property
    def is_over(self) -> bool:
        """Whether all ranks have joined, and this one has as many rounds as they."""
        return self._is_complete and not self.is_due

    def leave(self) -> None:
        """Give all ranks one model again, if the method has one: those that took part did not clip gradients."""
        least = _MANY - read_number(self._store, "fewer than")
        if not self._rounds.has_one_model or least == self._target:
            return
        if self._own == self._target:
            self._store.compare_set("source", "", str(self._model.world.rank))
        self._model.copy_from(int(self._store.get("source")))

    def take_part(self) -> None:
        self._model.optimizer.loop.follow_others()
        self._rounds.begin()
        self._rounds.finish_without_gradient()
        self._model.optimizer.loop.follow_others()
        self.active_at = monotonic()


class Joined:
    """What `decentral.finish_steps` returns; as a context around a training loop, it joins again at its end."""

    def __init__(self, models: Sequence[WrappedModel], counts: StepCounts) -> None:
        self._models = models
        self._counts = counts

    def __enter__(self) -> nn.Module:
        return self._models[0].model.module

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is None:
            join(self._models, self._counts)
