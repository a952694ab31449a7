"""Implements `decentral.finish_steps`, for ranks that take different numbers of steps, as torch's `Join` does for DDP.

A rank has *joined* once it has taken its last step and called `finish_steps`. It then keeps taking part in the rounds
of the other ranks, without a gradient, until all ranks have joined. The ranks coordinate through the job's store.
"""

from collections.abc import Sequence
from time import monotonic, sleep
from types import TracebackType

from torch import nn

from decentral.errors import ConfigError, LostNeighborError
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.runtime.launch.step_counts import StepCounts, choose_pause
from decentral.runtime.transport.store.operations import raise_number, read_number

_MANY = 1 << 60
"""More rounds than any run has. `raise_number` keeps a maximum, so ranks publish `_MANY - rounds` to find a minimum."""


def join(models: Sequence[WrappedModel], counts: StepCounts) -> None:
    """Take part in the rounds of the other ranks until all ranks have joined.

    In such a round, the node mixes its model and takes no local step. All ranks leave with the same number of rounds,
    which does not depend on their pace: it is the largest number that any rank had when it joined. A model with an
    asynchronous method has no rounds, and only ends its segment.

    Args:
        models: the wrapped models, in the order in which the loop steps them.

    Raises:
        LostNeighborError: a rank failed, or no other rank began a round within `timeout_s`.
    """
    for model in models:
        model.optimizer.loop.check_outside("decentral.finish_steps")
        model.optimizer.loop.finish_left_loop()
        model.rounds.start_segment()  # so that a rank without any step serves the others too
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
            # In reverse, because a rank that has begun a round of a later model has already begun the same round of
            # the earlier models.
            for meeting in reversed(meetings):
                meeting.update_target(read_begun(meeting.number))
            due = next((meeting for meeting in meetings if meeting.is_due), None)
            if due is not None:
                due.take_part()
            elif not all(meeting.is_over for meeting in meetings):
                _wait(models[0], meetings, counts)
    for meeting in meetings:
        meeting.leave()


def _wait(model: WrappedModel, meetings: Sequence["_Meeting"], counts: StepCounts) -> None:
    """Sleep briefly. Raise LostNeighborError if the timeout has passed, or a rank is gone before all have joined."""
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
        if not all(meeting.have_all_joined() for meeting in meetings):  # a rank may end after it has joined
            raise
    with model.rounds.wait_since(since):
        sleep(choose_pause(waited_s))


class _Meeting:
    """The state of one wrapped model during a call of `finish_steps`.

    Attributes:
        number: number of the model among those that the job has wrapped.
        active_at: `monotonic()` at this rank's last round within the call, or at the start of the call.
    """

    def __init__(self, model: WrappedModel) -> None:
        self._model = model
        self._rounds = model.rounds
        self._size = model.world.size
        model.join_count += 1
        self._store = model.world.run_store(model.run_number, f"join/{model.join_count}")
        self.number = model.run_number
        self._is_complete = False  # whether all ranks had joined at the last `update_target`
        self._target = 0  # number of rounds that this rank has to reach
        self._rounds_at_entry = 0
        self.active_at = monotonic()

    def enter(self) -> None:
        """Publish this node's number of rounds, and then that it has joined."""
        self._rounds.abandon_round()
        self._rounds_at_entry = self._rounds.round
        raise_number(self._store, "rounds", self._rounds_at_entry)
        raise_number(self._store, "fewer than", _MANY - self._rounds_at_entry)
        self._store.add("ranks", 1)

    def update_target(self, begun: int) -> None:
        """Read whether all ranks have joined, and up to which round this rank has to go on.

        Args:
            begun: the largest number of rounds that a rank has begun. Read it before this call: once all have joined, a
                rank may leave `finish_steps` and begin further rounds, which must not count.
        """
        self._is_complete = self.have_all_joined()
        joined_rounds = read_number(self._store, "rounds")
        self._target = joined_rounds if self._is_complete else max(begun, joined_rounds)

    def have_all_joined(self) -> bool:
        """Return whether all ranks have joined."""
        return self._store.add("ranks", 0) == self._size

    @property
    def is_due(self) -> bool:
        """Whether this rank owes a round, because another rank has more rounds or has begun the next round."""
        return self._rounds.round < self._target

    @property
    def is_over(self) -> bool:
        """Whether all ranks have joined, and this rank has caught up with their rounds."""
        return self._is_complete and not self.is_due

    def leave(self) -> None:
        """If all nodes must have the same model, copy it from a node that has taken every step itself.

        The models may differ by now, because a rank that had joined did not run the script's clipping of gradients.
        """
        fewest_rounds = _MANY - read_number(self._store, "fewer than")
        if not self._rounds.has_one_model or fewest_rounds == self._target:
            return
        if self._rounds_at_entry == self._target:
            self._store.compare_set("source", "", str(self._model.world.rank))
        self._model.copy_from(int(self._store.get("source")))

    def take_part(self) -> None:
        """Run one round without a gradient, and keep the schedulers at the job's step."""
        self._model.optimizer.loop.follow_others()
        self._rounds.begin()
        self._rounds.finish_without_gradient()
        self._model.optimizer.loop.follow_others()
        self.active_at = monotonic()


class Joined:
    """The result of `decentral.finish_steps`, which can be used as a context around a training loop.

    The context yields the first model's module, and joins again at its end unless the block has raised an error.
    """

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
