"""A rank that takes the steps of one method through the core, with gradients that the schedule gives."""

from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING

import torch

from decentral.errors import ExcludedNodeError, LostBarrierError
from decentral.interface.peer import Gradient, LossAndGradient, Peer
from tests.fault_schedules.methods.catalog import LR
from tests.fault_schedules.methods.schedule import CALM_S, Crash
from tests.fault_schedules.simulation.core_rank import CoreRank
from tests.fault_schedules.simulation.hosts import Host
from tests.fault_schedules.simulation.observer import Observer

if TYPE_CHECKING:
    from tests.fault_schedules.methods.run import Run

RESTART_S = 0.5
"""Seconds after which a process is started again that could not come back."""


class Trainer(CoreRank):
    """Descends a quadratic of its own until the calm, and has no gradients from then on.

    Attributes:
        takes_part: whether the node has a model that counts: it is neither dead nor on its way back.
    """

    network: "Run"

    def __init__(self, run: "Run", host: Host, *, returns: bool) -> None:
        super().__init__(host, run.first_model, run.method.layout, LR, returns=returns)
        self.takes_part = False

    def train(self) -> None:
        run = self.network
        self._connect()
        try:
            while not run.recovery.is_over:
                self._prepare()
                self._step()
        except ExcludedNodeError:
            run.crash(Crash(self.number, run.now_s, run.now_s + RESTART_S))
            return
        with suppress(ExcludedNodeError, LostBarrierError):
            self.replica.drain()
        run.recovery.finished.add(self)

    def _connect(self) -> None:
        run = self.network
        topology = run.schedule.topology
        self.connect(topology)
        self.driver.health.has_guard = False  # a refused step would be missing in the ledgers
        rows = cache(partial(topology.row, self.number))
        peer = Peer(self.number, topology.nodes, rows, self.model.layout, run.schedule.seed, survives=True)
        self.build_replica(replace(run.method.algorithm, local=self.local).for_topology(topology), peer)

    def _prepare(self) -> None:
        if self.membership.is_evicted:
            self._set_part(takes_part=False)
        self.replica.prepare()
        self._set_part(takes_part=True)

    def _step(self) -> None:
        run = self.network
        run.tell(Observer.on_begin, self)
        self.replica.begin()
        while (request := self.replica.request) is not None:
            self.sleep(run.step_s[self.number] * run.random.uniform(0.5, 1.5))
            gradient = request.at - run.optima[self.number] if run.now_s < CALM_S else torch.zeros_like(self.x)
            loss = gradient @ gradient / 2
            if isinstance(request, Gradient):
                run.tell(Observer.on_gradient, self, gradient)
                self.set_gradient(gradient)
                self.replica.step(loss)
            else:
                self.replica.answer(request.imitate(LossAndGradient(loss, gradient)))
        run.tell(Observer.on_step, self)

    def end(self) -> None:
        self._set_part(takes_part=False)
        super().end()

    def _set_part(self, *, takes_part: bool) -> None:
        if takes_part != self.takes_part:
            self.takes_part = takes_part
            self.network.tell(Observer.on_up if takes_part else Observer.on_down, self)
