"""Implements `decentral.finish_steps`, for ranks that take different numbers of steps, as torch's `Join` does for DDP.

A rank has *joined* once it has taken its last step and called `finish_steps`. It then keeps taking part in the rounds
of the other ranks, without a gradient, until all ranks have joined. The call is a barrier, and the reports of the
absent ranks tell which rounds they have begun.
"""

from collections.abc import Sequence
from time import monotonic, sleep
from types import TracebackType

from torch import nn

from decentral.errors import ConfigError
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.runtime.coordination.barrier import Barrier, Place
from decentral.runtime.coordination.waits import choose_pause

_CALL = "decentral.finish_steps"


def join(models: Sequence[WrappedModel]) -> None:
    """Take part in the rounds of the other ranks until all ranks have joined.

    In such a round, the node mixes its model and takes no local step. All ranks leave with the same number of rounds,
    which does not depend on their pace: it is the largest number that any rank had when it joined. A model with an
    asynchronous method has no rounds, and only ends its segment.

    Args:
        models: the wrapped models, in the order in which the loop steps them.

    Raises:
        LostNeighborError: a rank failed, or made no progress within `timeout_s`.
    """
    for model in models:
        model.optimizer.loop.check_outside(_CALL)
        model.optimizer.loop.finish_left_loop()
        model.replica.start_segment()  # so that a rank without any step serves the others too
        model.watcher.drain()
    models = [model for model in models if not model.replica.is_asynchronous]
    if not models:
        return
    if models[0].world.transport.survive:
        raise ConfigError(
            "decentral.finish_steps needs every rank, so it cannot be combined with `survive`; let all ranks finish "
            "together with `for step in optimizer.steps(n)`"
        )
    if models[0].world.speaks_for_job:
        models[0].world.open_ending().report_survivable(False)  # so that no supervisor advises `survive`
    for model in models:
        model.watcher.abandon_round()
    joined_rounds = _serve_until_all_join(models)
    for index, model in enumerate(models):
        _copy_complete_model(model, {node: rounds[index] for node, rounds in joined_rounds.items()})


def _serve_until_all_join(models: Sequence[WrappedModel]) -> dict[int, list[int]]:
    """Take the rounds that others begin; return, by node, the rounds of each model with which it has joined."""
    first = models[0]
    coordination = first.driver.coordination
    first.join_count += 1
    place = Place(f"join/{first.join_count}", _CALL, first.world.transport.timeout_s)
    barrier = coordination.open_barrier(place, [model.replica.round for model in models])
    with coordination.attend(barrier, asks_at_once=True) as while_waiting:
        served_at = monotonic()
        while (outcome := barrier.advance(monotonic(), looks=True)) is None:
            if _take_due_round(models, _list_begun_rounds(models, barrier)):
                served_at = monotonic()
            else:
                while_waiting(barrier)
                sleep(choose_pause(monotonic() - served_at))
        coordination.require_all(place, outcome)
        while _take_due_round(models, [*outcome.values.values()]):
            pass
    return outcome.values


def _list_begun_rounds(models: Sequence[WrappedModel], barrier: Barrier) -> list[list[int]]:
    """Return the rounds of each model at the nodes that have joined, and those that absent nodes have begun."""
    reports = barrier.list_absent_reports()
    absent = [[report.begun_rounds.get(str(model.run_number), 0) for model in models] for report in reports]
    return [*barrier.values.values(), *absent]


def _take_due_round(models: Sequence[WrappedModel], begun_rounds: Sequence[Sequence[int]]) -> bool:
    """Run a round without a gradient of the first model that another node is ahead with; return False if there is none.

    Args:
        begun_rounds: for each of some nodes, its rounds of each model.
    """
    for index, model in enumerate(models):
        if any(model.replica.round < rounds[index] for rounds in begun_rounds):
            model.optimizer.loop.follow_others()
            model.watcher.begin()
            model.watcher.finish_without_gradient()
            model.optimizer.loop.follow_others()
            return True
    return False


def _copy_complete_model(model: WrappedModel, joined_rounds: dict[int, int]) -> None:
    """If all nodes must have the same model, copy it from the first node that has taken every step itself.

    The models may differ by now, because a rank that had joined did not run the script's clipping of gradients.
    """
    if model.replica.has_one_model and len({*joined_rounds.values()}) > 1:
        model.copy_from(max(joined_rounds, key=joined_rounds.__getitem__))


class Joined:
    """The result of `decentral.finish_steps`, which can be used as a context around a training loop.

    The context yields the first model's module, and joins again at its end unless the block has raised an error.
    """

    def __init__(self, models: Sequence[WrappedModel]) -> None:
        self._models = models

    def __enter__(self) -> nn.Module:
        return self._models[0].model.module

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is None:
            join(self._models)
