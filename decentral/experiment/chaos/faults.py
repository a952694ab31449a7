"""Random faults of a job's processes: SIGKILL, or SIGSTOP and later SIGCONT."""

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
        freezes: share of the faults that stop a process for `frozen_s` seconds instead of killing it.
        every_s: mean seconds between two faults, drawn from half to one and a half of it.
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
    has_begun: Callable[[Iterable[int]], bool] = lambda _: True  # whether all of some nodes train
    pids: set[int] = field(default_factory=set)  # of all ranks so far
    faults: list[Fault] = field(default_factory=list)  # injected so far

    def __post_init__(self) -> None:
        self._random = np.random.default_rng(self.plan.seed)
        self._next_s: float | None = None  # once all nodes train
        self._frozen: dict[int, tuple[int, float]] = {}  # by process, its node and when it goes on

    def disturb(self, members: Mapping[int, int]) -> None:
        """Inject what is due.

        Args:
            members: process ids of the nodes that take part in the run. More than half of all nodes are left alone.
        """
        now = time()
        self.pids.update(members.values())
        for pid, (_, until_s) in [*self._frozen.items()]:
            if now >= until_s:
                self._signal(pid, signal.SIGCONT)
                del self._frozen[pid]
        if self._next_s is None:
            if members and self.has_begun(members):
                self._next_s = now + self._draw_pause()
            return
        awake = {node: pid for node, pid in members.items() if pid not in self._frozen}
        if now < self._next_s or len(self.faults) == self.plan.count or 2 * (len(awake) - 1) < self.nodes:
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
        self._frozen[pid] = node, until_s
        return Fault(kind="freeze", node=node, at_s=now, until_s=until_s)

    @staticmethod
    def _signal(pid: int, number: int) -> None:
        with suppress(ProcessLookupError):
            os.kill(pid, number)

    def close(self) -> None:
        """Let all processes go on."""
        for pid in self._frozen:
            self._signal(pid, signal.SIGCONT)
        self._frozen.clear()
