"""Inject random faults into a job's processes, for `decentral chaos`.

A fault either kills a process (SIGKILL), or freezes it for a while (SIGSTOP, and later SIGCONT).
"""

import os
import signal
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from time import time
from typing import Literal

import numpy as np
from pydantic import BaseModel

FaultKind = Literal["kill", "freeze"]


class Fault(BaseModel):
    """One fault of one node's process; times are in seconds since the epoch."""

    kind: FaultKind
    node: int
    at_s: float
    until_s: float | None = None
    """End of a freeze."""


@dataclass(frozen=True)
class FaultPlan:
    """How many faults a job gets, and when.

    Args:
        count: number of faults.
        every_s: mean seconds between two faults. Each pause is drawn between 0.5 and 1.5 times this.
        seed: seed of the random times, nodes and kinds.
        freezes: share of the faults that freeze a process instead of killing it.
        frozen_s: seconds for which a freeze lasts.
    """

    count: int
    every_s: float
    seed: int = 0
    freezes: float = 0.0
    frozen_s: float = 10.0


@dataclass
class ProcessFaults:
    """Injects the faults of a plan; the launcher calls `disturb` many times a second."""

    plan: FaultPlan
    nodes: int
    has_begun: Callable[[Iterable[int]], bool] = lambda _: True  # whether all the given nodes have begun to train
    pids: set[int] = field(default_factory=set)  # process ids of all ranks so far
    faults: list[Fault] = field(default_factory=list)  # injected so far

    def __post_init__(self) -> None:
        self._random = np.random.default_rng(self.plan.seed)
        self._next_s: float | None = None  # time of the next fault; None until all nodes train
        self._frozen: dict[int, float] = {}  # by process id, the time at which the freeze ends

    def disturb(self, members: Mapping[int, int]) -> None:
        """End the freezes that are over, and inject the next fault if it is due.

        A fault is put off if it would leave fewer than half of all nodes running.

        Args:
            members: process id of each node that takes part in the run.
        """
        now = time()
        self.pids.update(members.values())
        for pid, until_s in list(self._frozen.items()):
            if now >= until_s:
                self._signal(pid, signal.SIGCONT)
                del self._frozen[pid]
        if self._next_s is None:
            if members and self.has_begun(members):
                self._next_s = now + self._draw_pause()
            return
        awake = {node: pid for node, pid in members.items() if pid not in self._frozen}
        would_leave_too_few = 2 * (len(awake) - 1) < self.nodes
        if now < self._next_s or len(self.faults) == self.plan.count or would_leave_too_few:
            return
        node = int(self._random.choice(sorted(awake)))
        self.faults.append(self._inject(node, awake[node], now))
        self._next_s = now + self._draw_pause()

    def _draw_pause(self) -> float:
        return self.plan.every_s * float(self._random.uniform(0.5, 1.5))

    def _inject(self, node: int, pid: int, now: float) -> Fault:
        if self._random.random() >= self.plan.freezes:
            self._signal(pid, signal.SIGKILL)
            return Fault(kind="kill", node=node, at_s=now)
        until_s = now + self.plan.frozen_s
        self._signal(pid, signal.SIGSTOP)
        self._frozen[pid] = until_s
        return Fault(kind="freeze", node=node, at_s=now, until_s=until_s)

    @staticmethod
    def _signal(pid: int, number: int) -> None:
        with suppress(ProcessLookupError):
            os.kill(pid, number)

    def close(self) -> None:
        """Resume all processes that are still frozen."""
        for pid in self._frozen:
            self._signal(pid, signal.SIGCONT)
        self._frozen.clear()
