"""Reports a script's error under `survive`, where an error that concerns only this node does not end the job."""

import logging
import sys
from collections.abc import Callable
from typing import Any

from decentral.errors import DivergedError
from decentral.integrations.loop.crash_report import CrashReport
from decentral.integrations.loop.steps.progress import ScriptProgress
from decentral.runtime.events import log_event
from decentral.runtime.launch.launchers.detection import BY_HAND, detect_launcher
from decentral.runtime.launch.world import World
from decentral.runtime.survival.leaving import report_own_trouble
from decentral.runtime.transport.link_errors import BrokenCollectiveError


class SurvivingCrashReport(CrashReport):
    """A `CrashReport` that lets the job go on without this node if it can.

    It can if the node has trouble of its own, such as a full disk, has diverged, was left out, or has not come back.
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
        return isinstance(error, DivergedError) or self._world.is_left_out(self._world.rank)


def _advise_supervisor() -> None:
    """Say how to survive under a launcher that ends all ranks when one of them dies."""
    if (launched := detect_launcher()) is not None and launched.launcher != BY_HAND.launcher:
        start = {"torchrun": "torchrun ... -m", "srun": "srun ..."}.get(launched.launcher, "mpirun ...")
        line = (
            f"under {launched.launcher} alone, a rank that dies may terminate the job despite `survive`, and is not "
            f"restarted; start the script with `{start} decentral supervise {sys.argv[0]}`"
        )
        log_event(logging.WARNING, "unsupervised", line)
