"""What a `Node` tells its health (`runtime.health`) as it steps, in the training thread.

Only a real process in a job with others has a health. Any other node gets a `NoReporting`, which does nothing.
"""

from functools import partial

import torch

from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.health.waiting import GPUWaitClock, WaitClock, WaitWatch


class NoReporting:
    """Is told of a node's progress, and passes nothing on."""

    def record_effects(self, count: int) -> None:
        """Record how often the step under way has communicated."""

    def record_step(self, steps: int, waited_s: float, state: State) -> None:
        """Record the end of a step, with the node's totals of steps and of seconds spent in communication."""


class HealthReporting(NoReporting):
    """Writes a node's progress into the report that other nodes and `decentral status` read."""

    def __init__(self, health: NodeHealth, algorithm: Algorithm, peer: Peer) -> None:
        self._health = health
        self._reporter = health.reporter
        self._algorithm = algorithm
        self._peer = peer
        self._waits: WaitWatch | None = None

    def watch_waits(self, device: torch.device) -> WaitClock | None:
        """Begin to look for slow links, if there could be advice; return the clock that must then see all effects."""
        health = self._health
        timing = self._algorithm.gossip_timing if health.has_lines else None
        if timing is None:
            return None
        clock = GPUWaitClock(device) if device.type == "cuda" else WaitClock()
        advise = partial(timing.advise, survives=health.survives)
        self._waits = WaitWatch(self._reporter, health.list_others, clock, timing.period, advise)
        self._reporter.periodic_tasks.append(self._waits.tell)
        return clock

    def record_effects(self, count: int) -> None:
        self._reporter.report.effects = count

    def record_step(self, steps: int, waited_s: float, state: State) -> None:
        self._reporter.count_step(steps, waited_s)
        if self._waits is not None:
            self._waits.count_step(steps)
        if self._reporter.wants_statistics:
            self._reporter.take_statistics(self._algorithm.read_statistics(state, self._peer))
