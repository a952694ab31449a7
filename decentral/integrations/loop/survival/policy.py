"""The policy of a script's job under `survive`: the other nodes go on without a failed one, and take it back."""

import logging
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import networkx as nx

from decentral.errors import ConfigError, DivergedError
from decentral.integrations.loop.crash_report import CrashReport
from decentral.integrations.loop.failure_policy import FailFast
from decentral.integrations.loop.state.shared_state import SharedOptimizer, UntrainedTensors, check_shareable
from decentral.integrations.loop.steps.progress import ScriptProgress
from decentral.integrations.loop.survival.ddp_watcher import SurvivingDDPWatcher
from decentral.integrations.loop.survival.early_exit import leave_if_early
from decentral.integrations.loop.survival.last_model import LastModel, keep_last_model, take_last_model
from decentral.integrations.loop.survival.newest_state import SurvivingNewestState
from decentral.integrations.loop.survival.step_loop import SurvivingLoop
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_event
from decentral.runtime.handover import OPTIMIZER, UNTRAINED
from decentral.runtime.launch.launchers.detection import BY_HAND, detect_launcher
from decentral.runtime.launch.world import World
from decentral.runtime.replica.replica import Replica
from decentral.runtime.survival.driver import SurvivingDriver
from decentral.runtime.survival.leaving import leave_on_trouble, report_minority, report_own_trouble
from decentral.runtime.transport.link_errors import BrokenCollectiveError


class SurvivingCrashReport(CrashReport):
    """A `CrashReport` that lets the job go on without this node if it can.

    It can if the node has trouble of its own, such as a full disk, has diverged, was evicted, or has not rejoined.
    """

    def __init__(self, world: World, progress: ScriptProgress, is_wrapped: Callable[[Any], bool]) -> None:
        super().__init__(world, progress, is_wrapped)
        if not self._is_supervised and world.speaks_for_job:
            _advise_supervisor()

    def _report_own_trouble(self, error: BaseException) -> bool:
        return report_own_trouble(self._world, error) is not None

    def _goes_on_without_node(self, error: BaseException) -> bool:
        if isinstance(error, BrokenCollectiveError):
            return False
        if self._report_own_trouble(error):
            return True
        return isinstance(error, DivergedError) or self._world.is_evicted(self._world.rank)


def _advise_supervisor() -> None:
    """Say how to survive under a launcher that ends all ranks when one of them dies."""
    if (launched := detect_launcher()) is not None and launched.launcher != BY_HAND.launcher:
        start = {"torchrun": "torchrun ... -m", "srun": "srun ..."}.get(launched.launcher, "mpirun ...")
        line = (
            f"under {launched.launcher} alone, a rank that dies may terminate the job despite `survive`, and is not "
            f"restarted; start the script with `{start} decentral supervise {sys.argv[0]}`"
        )
        log_event(logging.WARNING, "unsupervised", line)


class Survival(FailFast):
    """Lets a job that trains one model go on when nodes fail. `FailFast` documents the methods."""

    crash_report = SurvivingCrashReport
    ddp_watcher = SurvivingDDPWatcher

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._last_model = LastModel(world)

    def rule_out_survival(self, refusal: str) -> None:
        raise ConfigError(refusal)

    def build_loop(
        self, watcher: Watcher, graph: nx.Graph | None, list_watchers: Callable[[], Mapping[int, Watcher]]
    ) -> SurvivingLoop:
        world = self.world
        newest_state = SurvivingNewestState(world, watcher, graph)
        take_model = partial(take_last_model, world, watcher.replica.model)
        return SurvivingLoop(world, watcher, list_watchers, newest_state, take_model)

    def share_state(self, replica: Replica) -> None:
        model = replica.model
        optimizer_part = SharedOptimizer(replica.local.example, model)
        check_shareable(OPTIMIZER, optimizer_part, model.x)
        untrained = UntrainedTensors(model)
        check_shareable(UNTRAINED, untrained, model.x)
        replica.shared.update({UNTRAINED: untrained, OPTIMIZER: optimizer_part})

    def add_model(self, wrapped: WrappedModel) -> None:
        self._has_model = True
        self._last_model.health = _narrow(wrapped.driver).health

    def should_save(self) -> bool:
        return self._last_model.should_save()

    def close_model(self, wrapped: WrappedModel, why: str) -> None:
        wrapped.close(why, partial(self._finish, wrapped))

    def _finish(self, wrapped: WrappedModel) -> None:
        health = _narrow(wrapped.driver).health
        report_minority(self.world, health)
        self._last_model.weights = keep_last_model(wrapped.average, health)

    def see_error(self, error: BaseException, models: Sequence[WrappedModel]) -> None:
        leave_on_trouble(self.world, error, [_narrow(wrapped.driver) for wrapped in models])

    def see_end(self, wrapped: WrappedModel) -> None:
        leave_if_early(wrapped, _narrow(wrapped.driver))

    def rescue_model(self) -> None:
        self._last_model.rescue()


def _narrow(driver: RankDriver) -> SurvivingDriver:
    assert isinstance(driver, SurvivingDriver)  # `survive` refuses methods without a graph
    return driver
