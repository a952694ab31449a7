"""A rank that takes the steps of one method through the core, with gradients that the schedule gives."""

from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING

import torch

from decentral.errors import ExcludedNodeError, LostMeetingError
from decentral.interface.peer import Gradient, LossAndGradient, Peer
from decentral.runtime.node_building import build_node
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from tests.fault_schedules.methods.schedule import CALM_S, Crash
from tests.fault_schedules.simulation.observer import Observer
from tests.fault_schedules.simulation.rank import Builder, Rank

if TYPE_CHECKING:
    from tests.fault_schedules.methods.run import Run

RESTART_S = 0.5
"""Seconds after which a process is started again that could not come back."""


class Trainer(Rank):
    """Descends a quadratic of its own until the calm, and has no gradients from then on.

    Attributes:
        takes_part: whether the node has a model that counts: it is neither dead nor on its way back.
    """

    network: "Run"
    takes_part = False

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
        with suppress(ExcludedNodeError, LostMeetingError):
            self.node.drain()
        run.recovery.finished.add(self)

    def _connect(self) -> None:
        run = self.network
        topology = run.schedule.topology
        builder = Builder(self.world, topology, 0)
        info = RunInfo(0, 0, self.number, topology.nodes, run.transport.timeout_s, survive=True)
        driver = builder.build(info, builder.connect(), TransferWatch(info))
        driver.health.has_guard = False  # a refused step would be missing in the ledgers
        rows = cache(partial(topology.row, self.number))
        peer = Peer(self.number, topology.nodes, rows, run.method.layout, run.schedule.seed, survives=True)
        x = run.first_model.clone()
        driver.neighbors.decode = lambda payload, _: run.algorithm.decode_payload(payload, x, peer)
        self.node = build_node(run.algorithm, x, peer, driver)

    def _prepare(self) -> None:
        if self.membership.is_left_out:
            self._set_part(takes_part=False)
        self.node.prepare()
        self._set_part(takes_part=True)

    def _step(self) -> None:
        run = self.network
        run.tell(Observer.on_begin, self)
        effect = self.node.begin()
        while effect is not None:
            self.sleep(run.step_s[self.number] * run.random.uniform(0.5, 1.5))
            gradient = effect.at - run.optima[self.number] if run.now_s < CALM_S else torch.zeros_like(effect.at)
            if isinstance(effect, Gradient):
                run.tell(Observer.on_gradient, self, gradient)
            effect = self.node.answer(effect.imitate(LossAndGradient(effect.at @ effect.at, gradient)))
        run.tell(Observer.on_step, self)

    def end(self) -> None:
        self._set_part(takes_part=False)
        super().end()

    def _set_part(self, *, takes_part: bool) -> None:
        if takes_part != self.takes_part:
            self.takes_part = takes_part
            self.network.tell(Observer.on_up if takes_part else Observer.on_down, self)
