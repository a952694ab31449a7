"""One schedule of a method: its ranks train until they have recovered from the faults."""

from collections import Counter
from contextlib import closing
from typing import Any

import networkx as nx
import numpy as np
import torch

from decentral.runtime.survival.protocol.bridges import compute_bridge_weights
from tests.algorithms.contract.problems import DIMENSION
from tests.fault_schedules.methods.catalog import Method, list_methods
from tests.fault_schedules.methods.invariants import Forgetting, Recovery, Refusals, View
from tests.fault_schedules.methods.ledgers import choose_ledgers
from tests.fault_schedules.methods.schedule import CALM_S, Crash, Schedule, draw_schedule
from tests.fault_schedules.methods.trainer import Trainer
from tests.fault_schedules.simulation.hosts import Host
from tests.fault_schedules.simulation.links import Link, Packet
from tests.fault_schedules.simulation.network import Network
from tests.fault_schedules.simulation.stand_ins import collect_afterwards, use_stand_ins


class Run(Network):
    """The job of a schedule, with the invariants of its method."""

    def __init__(self, method: Method, schedule: Schedule) -> None:
        topology = schedule.topology
        nodes = range(topology.nodes)
        graph = nx.Graph({node: topology.neighbors(node) for node in nodes})
        super().__init__(schedule.seed, graph, schedule.transport, schedule.delay_s)
        self.bridge_weights = compute_bridge_weights(topology) if schedule.transport.heal else ()
        self.partitions = schedule.partitions
        self.schedule = schedule
        self.step_s = [self.random.uniform(0.6, 1.4) for _ in nodes]
        points = 3 * np.random.default_rng(schedule.seed).standard_normal((len(nodes) + 1, DIMENSION))
        self.first_model, *self.optima = torch.from_numpy(points)
        self.method = method
        self.algorithm = method.algorithm.for_topology(topology)
        self._corruptions = [*schedule.corruptions]
        self.view = View(self, schedule, self.algorithm, method.agrees)
        self.recovery = Recovery(self.view)
        kinds = [Refusals, *choose_ledgers(method), *[Forgetting] * self.algorithm.is_asynchronous]
        self.invariants = [self.recovery, *(kind(self.view) for kind in kinds)]
        self.observers += self.invariants

    def start(self) -> None:
        self.link_all({node: self._start_rank(self.boot(node), returns=False) for node in self.starting})
        for crash in self.schedule.crashes:
            self.call_at(crash.from_s, self.crash, crash)

    def _start_rank(self, host: Host, *, returns: bool) -> Trainer:
        rank = Trainer(self, host, returns=returns)
        rank.run(rank.train)
        return rank

    def crash(self, crash: Crash) -> None:
        host = self.hosts[crash.node]
        if host.process.is_alive:
            self.counts["crashes"] += 1
            host.process.end()
            host.liveness.declare_dead(crash.node)
        self.call_at(crash.until_s, self._restart, host)

    def _restart(self, host: Host) -> None:
        crashes = (crash for crash in self.schedule.crashes if crash.node == host.number)
        if not host.process.is_alive and not any(crash.from_s <= self.now_s < crash.until_s for crash in crashes):
            self._start_rank(host, returns=True)

    def on_yield(self, *_: Any) -> None:
        self.counts["yields"] += 1

    def draw_arrival_s(self, link: Link, packet: Packet | None) -> float:
        at_s = super().draw_arrival_s(link, packet)
        if packet is None:
            return at_s
        self._corrupt(packet)
        if self.now_s < CALM_S and self.random.random() < self.schedule.late_share:
            self.counts["late messages"] += 1
            at_s += self.random.random() * self.schedule.late_s
        self.counts["held messages"] += self.find_open_s(packet.sender, packet.receiver, at_s) > at_s
        return at_s

    def _corrupt(self, packet: Packet) -> None:
        due = next((each for each in self._corruptions if each.node == packet.sender and each.at_s <= self.now_s), None)
        if due is None:
            return
        payload = tuple(tensor.contiguous().clone() for tensor in packet.payload)
        if floats := [tensor.view(-1) for tensor in payload if tensor.is_floating_point() and tensor.numel()]:
            numbers = self.random.choice(floats)
            numbers[self.random.randrange(len(numbers))] = due.value
        elif payload and payload[0].dtype == torch.uint8:
            payload[0].fill_(255)
        else:
            return
        self.counts["corruptions"] += 1
        packet.payload = payload
        packet.is_damaged = True
        self._corruptions.remove(due)

    def finish(self) -> None:
        while not self.recovery.has_ended():
            self.advance_to(self.now_s + 1)
        for invariant in self.invariants:
            invariant.on_end()


@collect_afterwards()
def run_schedule(label: str, seed: int) -> tuple[Counter[str], Any]:
    """Run a method with the faults of a seed; return the counts of faults and events, and the models `(n, d)`.

    Raises:
        InvariantError: an invariant does not hold.
    """
    method = list_methods()[label]
    run = Run(method, draw_schedule(method, seed))
    with use_stand_ins(), closing(run):
        run.start()
        run.finish()
        return +run.counts, np.array([rank.x.numpy() for rank in run.view.living.values()])
