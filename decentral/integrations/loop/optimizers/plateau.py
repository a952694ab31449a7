"""Gives `ReduceLROnPlateau` the same metric on all ranks, so that they lower their learning rates together.

Under DDP, one validation set suffices for that. With gossip, each node scores its own model. So the nodes meet in
`scheduler.step`, and take the mean of their metrics. Where they cannot meet, all take the metric of the first node that
has come to that step of its scheduler.
"""

from collections.abc import Callable
from contextlib import suppress

from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.optimizers.inner_optimizers import list_nested_optimizers
from decentral.integrations.loop.state.votes import Votes
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.patches.plateau_metric import register_metric_choice, remove_metric_choice
from decentral.runtime.coordination.reports import Position
from decentral.runtime.launch.world import World
from decentral.runtime.transport.store.errors import StoreError

_CALL = "ReduceLROnPlateau.step"


class CommonMetric:
    """Chooses the metric for the schedulers of one wrapped optimizer, until `remove` is called.

    Args:
        read_position: returns how far the script is.
    """

    def __init__(
        self, world: World, watcher: Watcher, optimizer: GossipOptimizer, read_position: Callable[[], Position]
    ) -> None:
        self._read_position = read_position
        self._watcher = watcher
        self._replica = watcher.replica
        self._coordination = watcher.replica.driver.coordination
        self._loop = optimizer.loop
        self._votes = Votes(world, watcher.replica, "metric")
        has_own_models = world.size > 1 and not watcher.replica.is_plain
        self._optimizers = list_nested_optimizers(optimizer) if has_own_models else []
        for nested in self._optimizers:
            register_metric_choice(nested, self._choose)

    def remove(self) -> None:
        """Let each rank's schedulers use its own metric."""
        for optimizer in self._optimizers:
            remove_metric_choice(optimizer)

    def _choose(self, metric: float, earlier_steps: int) -> float:
        if self._replica.has_ended:
            return metric
        metric = _compute_mean(self._replica.ranks.agree(_CALL, metric)[0])
        with suppress(StoreError):  # the store is gone
            mean = self._meet(metric, earlier_steps)
            first = self._coordination.decide(f"metric {earlier_steps}", metric if mean is None else mean)
            return first if mean is None else mean  # after a rollback, the first is that of the earlier attempt
        return metric

    def _meet(self, metric: float, earlier_steps: int) -> float | None:
        """Return the mean of all nodes' metrics; None unless all come to the same step of their schedulers."""
        replica = self._replica
        if (self._watcher.is_in_loop and replica.has_own_pace) or self._loop.is_behind:
            return None
        values = self._votes.gather(_CALL, self._read_position(), [earlier_steps, metric])
        if values is None or {steps for steps, _ in values} != {earlier_steps}:
            return None
        return _compute_mean([value for _, value in values])


def _compute_mean(values: list[float]) -> float:
    """Return the mean, which is exact for equal values. Unlike `statistics.fmean`, this accepts any infinities."""
    return values[0] if len(set(values)) == 1 else sum(values) / len(values)
