"""The `Watcher` of `tree-allreduce` under `survive`."""

from collections.abc import Iterator

from decentral.integrations.loop.ddp.ddp_watcher import DDPWatcher
from decentral.integrations.loop.survival.gradients import SurvivingGradients
from decentral.runtime.launch.world import World


class SurvivingDDPWatcher(DDPWatcher):
    """A `DDPWatcher` whose node may be left out and come back; its bases document the methods."""

    _reducer: SurvivingGradients

    def _build_reducer(self, world: World, number: int) -> SurvivingGradients:  # noqa: ARG002
        return SurvivingGradients(self.replica, self._may_send, self._see_average_begin)

    def _check_and_begin(self, *, is_late: bool) -> None:
        if not self._node.is_prepared:
            self.prepare()
        self.has_just_returned = False
        super()._check_and_begin(is_late=is_late)

    def _divide(self, count: int) -> Iterator[int]:
        return self._reducer.iterate_microbatches(count)
