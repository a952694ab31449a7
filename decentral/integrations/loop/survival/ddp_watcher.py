"""The `Watcher` of `tree-allreduce` under `survive`."""

from collections.abc import Iterator

from torch import Tensor

from decentral.integrations.loop.ddp.ddp_watcher import DDPWatcher
from decentral.integrations.loop.survival.gradients import SurvivingGradients
from decentral.runtime.launch.world import World
from decentral.runtime.replica.user_optimizer import Closure


class SurvivingDDPWatcher(DDPWatcher):
    """A `DDPWatcher` whose node may be evicted and rejoin; its bases document the methods."""

    _reducer: SurvivingGradients

    def _build_reducer(self, world: World, number: int) -> SurvivingGradients:  # noqa: ARG002
        reducer = SurvivingGradients(self.replica, self._may_send, self._see_average_begin)
        self.receipts = reducer.receipts
        return reducer

    def _check_and_begin(self, *, is_late: bool) -> None:
        if not self._node.is_prepared:
            self.prepare()
        self.has_just_returned = False
        super()._check_and_begin(is_late=is_late)

    def _divide(self, count: int) -> Iterator[int]:
        return self._reducer.iterate_microbatches(count)

    def step(self, loss: Tensor | None, closure: Closure | None, skip: bool) -> None:
        if self._node.takes_step:
            self._reducer.finish()
        with self._reducer.share_edits(skip) as skips:
            super().step(loss, closure, skips)

    def skip_gradient(self) -> None:
        self.begin_late()
        if self._reducer.has_sent_gradients:
            super().skip_gradient()
        else:
            self.finish_without_gradient()

    def finish_without_gradient(self) -> None:
        if self.replica.is_running:
            self._reducer.is_idle = True
            if not self.keeps_gradients:
                self._reducer.clear_gradients()
                self._clear_local_gradients()
            self.step(None, None, skip=False)
