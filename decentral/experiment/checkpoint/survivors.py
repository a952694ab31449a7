"""The checkpointer of a run that survives failures (`transport.survive`).

No node coordinates, since any node may fail. The living nodes agree on a boundary through the membership, write their
own files, and exchange the lists of these files. Then each of them writes the manifest to its own disk.
"""

import warnings
from collections.abc import Mapping
from contextlib import suppress
from time import monotonic, sleep

from decentral.errors import ExcludedNodeError, LostBarrierError
from decentral.experiment.checkpoint.checkpointers import Checkpointer, format_report, parse_reports
from decentral.experiment.checkpoint.policy import CheckpointPolicy, Signals
from decentral.experiment.loops.segments import SnapshotFunction
from decentral.experiment.loops.snapshot import Snapshot
from decentral.runtime.coordination.checkpoint_coordinator import CheckpointRequest
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.launch.world import World
from decentral.runtime.pooling import pool
from decentral.runtime.survival.driver import SurvivingDriver

SIGNALS_APART_S = 1.0
"""Seconds within which a launcher's SIGTERM is expected to reach all ranks.

After a checkpoint at which another node stops, a node waits this long for a SIGTERM of its own. If it went on at once,
a late signal would make it write another checkpoint, which would lack the nodes that have stopped.
"""

# A node's intent, which it tells the other nodes at each checkpoint: whether it stops afterwards.
_STOPS = b"stops"
_STAYS = b"stays"


class SurvivorCheckpointer(Checkpointer):
    """Checkpointer of one rank that depends on no particular other rank. SIGTERM ends only the nodes that get it."""

    def __init__(self, policy: CheckpointPolicy, signals: Signals, driver: Driver, world: World) -> None:
        super().__init__(policy, signals, driver.hosted_nodes)
        assert isinstance(driver, SurvivingDriver)
        self._driver = driver
        self._agreement = driver.membership.agreement
        self._world = world
        self._completed_round = self._latest  # the round of the latest complete checkpoint
        self._intents: list[bytes] = []  # the distinct intents of the nodes at the latest checkpoint

    def is_requested(self, number: int) -> bool:
        if self._signals.request:
            self._agreement.request(number)
        return self._agreement.is_proposed(number)

    def reach_boundary(self, number: int, round: int, is_due: bool, is_last: bool, snapshots: SnapshotFunction) -> None:
        if self._signals.request and not is_last:
            self._agreement.request(number)
        is_agreed = not is_last and self._agreement.is_due(number)
        if round != self._latest and (is_agreed or is_due):
            self._latest = round
            self._save(number, round, snapshots())
            self._signals.restart_timer()  # also if another node has asked
        if is_agreed and self._take_request(number, is_last) is CheckpointRequest.STOP:
            if self._intents != [_STOPS]:  # other nodes may go on, and must learn that this node leaves
                self._driver.leave("it received SIGTERM")
            saved = f"round {round} is checkpointed" if self._completed_round == round else "no checkpoint was written"
            raise self._preemption_error(saved)

    def _save(self, number: int, round: int, snapshots: Mapping[int, Snapshot]) -> None:  # noqa: ARG002
        report = ""
        self._intents = []
        with suppress(FileNotFoundError):  # a part of the graph that is further on may remove the round's folder
            report = format_report(self._write(round, snapshots), self._world)
        contents = [report.encode(), _STOPS if self._must_stop() else _STAYS]
        try:
            reports, self._intents = pool(self._driver, contents, self._world.transport.connect_timeout_s)
        except ExcludedNodeError:
            return  # the other nodes complete the checkpoint without this node
        except LostBarrierError as error:
            warnings.warn(f"no checkpoint of round {round}: {error}", stacklevel=2)
            return
        if self.policy.needs_all_nodes and len(reports) < self._world.size:
            warnings.warn("no checkpoint while a node is missing: this method needs all nodes to resume", stacklevel=2)
        else:
            with suppress(FileNotFoundError):
                self._commit(round, parse_reports(reports))
                self._completed_round = round
        deadline = monotonic() + SIGNALS_APART_S
        while _STOPS in self._intents and not self._must_stop() and monotonic() < deadline:
            sleep(SIGNALS_APART_S / 100)

    def _must_stop(self) -> bool:
        return self._signals.request is CheckpointRequest.STOP
