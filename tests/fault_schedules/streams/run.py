"""One schedule: the nodes' steps, the faults, the segments, and what must hold."""

from collections import Counter
from contextlib import closing
from itertools import combinations, pairwise
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from decentral.algorithms.streaming import costs
from decentral.algorithms.streaming.messages import Act, read_packets
from decentral.algorithms.streaming.rearrangement import leave_group
from decentral.algorithms.streaming.state import Hold
from decentral.algorithms.streaming.streaming_node import StreamingNode
from decentral.compression.fused_pass import FusedPass
from tests.fault_schedules.simulation.links import Link, Packet
from tests.fault_schedules.simulation.observer import require
from tests.fault_schedules.simulation.process import Process
from tests.fault_schedules.simulation.stand_ins import collect_afterwards, use_stand_ins
from tests.fault_schedules.streams.ledger import Account, Ledger, find_components
from tests.fault_schedules.streams.schedule import STANDSTILL_S, Fault, Schedule, draw_schedule
from tests.fault_schedules.streams.streamer import PatientNetwork, Streamer

LR = 0.15
BOUNDS = {"still": 3.0, "quadratic": 10.0}
"""Of any number at any time; first models and optima lie between -1 and 1."""
ROUNDING, NEAR = 1e-3, 0.05
"""At the end: the spread of still models, and the distance of those on a quadratic from its optimum."""
MOST_CALM_S, MOST_MESSAGES = 20_000, 300_000
MOST_SETBACK = 30
"""Steps by which a node that has stood still may pull back another."""


class Run(PatientNetwork):
    """Each node has an optimum of its own, and all the same in the calm.

    Attributes:
        nodes: those that take part.
    """

    def __init__(self, schedule: Schedule) -> None:
        super().__init__(schedule.seed, schedule.nodes)
        self.schedule = schedule
        self.shortest_pause_s = max(self.shortest_pause_s, schedule.calm_s / 50)
        self.ledger = Ledger(schedule, self.counts)
        self.nodes: dict[int, Streamer] = {}
        self._done: set[Streamer] = set()  # that have ended the segment
        self._returning = 0  # processes
        nodes, generator = range(schedule.nodes), np.random.default_rng(schedule.seed)
        starts, self.optima = generator.uniform(-1, 1, (2, schedule.nodes, schedule.size))
        self.start, self.ends, self.is_over = starts[0], [*schedule.ends], False
        self.steps: dict[int, list[tuple[float, float]]] = {node: [(0.0, 0.0)] for node in nodes}  # end and duration
        self.farthest = dict.fromkeys(nodes, 0.0)
        self.may_copy: set[int] = set()
        # 1 and 2 bits take ten times as long to reach the rounding, so only some seeds wait for that.
        is_slow = any(stream.bits <= 2 or stream.adapts for stream in schedule.mixer.streams) and schedule.seed % 16
        self._most_spread = NEAR if is_slow else ROUNDING
        self._unmet = "the calm has not begun"
        self.pairs = {pair for stream in schedule.mixer.streams for pair in combinations(stream.members, 2)}
        for fault in schedule.faults:
            self.call_at(fault.from_s, self._begin_fault, fault)
        for number in nodes:
            x = torch.tensor(starts[0 if schedule.starts_equal else number])
            node = Streamer(self.boot(number), schedule.mixer, x)
            self._add_node(node)
            node.run(self._start, node)
        self.link_all(self.nodes)
        if schedule.task == "straight":
            self.call_at(schedule.calm_s - STANDSTILL_S / 2, self.ledger.met.clear)
            self.call_at(schedule.calm_s - 1, self._check_others_go_on)
        self.call_at(schedule.calm_s, self.ledger.met.clear)
        self.call_at(schedule.calm_s + 2, self._look_for_end)

    def finish(self) -> None:
        while self.nodes:
            is_in_time = self.now_s < self.schedule.calm_s + 2 * MOST_CALM_S
            require(self.events and is_in_time, "deadlock: a segment does not end")
            self.advance()
            require(self.counts["messages"] < MOST_MESSAGES, f"messages go on for ever; {self._unmet}")
            if self.ledger.copiers - self.may_copy:
                self._check_copiers()
            if self._done and self._done.issuperset(self.nodes.values()):
                self._check_drained()
                if self.is_over:
                    return
                self._resume()

    def _add_node(self, node: Streamer) -> None:
        self.nodes[node.number] = node
        self.ledger.accounts[node.number] = Account(node.x.clone())

    def draw_arrival_s(self, link: Link, packet: Packet | None) -> float:
        schedule = self.schedule
        at_s = self.now_s + schedule.calm_delay_s * self.random.random()
        if self.now_s < schedule.calm_s and (delay := schedule.delays.get((link.process.number, link.neighbor))):
            at_s = min(delay.draw_arrival_s(self.now_s, self.random), schedule.calm_s)
        return at_s

    def on_send(self, packet: Packet) -> None:
        head = read_packets(packet.payload)[0][0][0]
        self.counts["messages"] += 1
        self.counts["declines"] += head.act == Act.DECLINE

    def on_take(self, packet: Packet) -> None:
        for part in read_packets(packet.payload)[0]:
            self.ledger.see_read(packet.receiver, packet.sender, *part)

    def on_loss(self, process: Process, neighbor: int) -> None:
        self.ledger.see_loss(process.number, neighbor)

    def _has_step(self, node: Streamer) -> bool:
        is_over = self.is_over or (self.ends and self.now_s >= self.ends[0][node.number])
        return node.responses.responder is None or not is_over

    def _start(self, node: Streamer) -> None:
        node.join()
        self._train(node)

    def _train(self, node: Streamer) -> None:
        """Take the steps of one segment, and then serve the others."""
        while True:
            while self.now_s < node.frozen_until_s:
                node.sleep_until(node.frozen_until_s)
            if not self._has_step(node):
                break
            node.begin_step()
            step_s = self.schedule.speeds[node.number][min(int(3 * self.now_s / self.schedule.calm_s), 2)]
            node.sleep(step_s * self.random.uniform(0.9, 1.1))
            while self.now_s < node.paused_until_s:
                node.sleep_until(node.paused_until_s + 0.1 * self.random.random())
            self._end_step(node, step_s)
        node.replica.drain()
        self._done.add(node)

    def _end_step(self, node: Streamer, step_s: float) -> None:
        task = self.schedule.task
        x = node.x.numpy()
        change = np.zeros_like(x)
        if task != "still":
            optimum = self.optima[node.number if self.now_s < self.schedule.calm_s else 0]
            change = LR * (optimum - x) if task == "quadratic" else self.optima[0]
            self.ledger.accounts[node.number].model.numpy()[:] += change
        self.steps[node.number].append((self.now_s, step_s))
        node.end_step(torch.from_numpy(change))
        self.counts["steps"] += 1
        self._check_bounds(node.number, x)
        self._judge_at_random(node)

    def _judge_at_random(self, node: Streamer) -> None:
        """Let members leave a plan's groups far more often than slow links would."""
        is_planned = self.schedule.mixer.spares is not None and self.schedule.task != "straight"
        if is_planned and self.now_s < self.schedule.calm_s and self.random.random() < 3 / self.schedule.calm_s:
            streams = self.schedule.mixer.streams
            index = self.random.choice([index for index, each in enumerate(streams) if node.number in each.members])
            responder = node.responses.responder
            leave_group(responder.node, -1, index)
            node.responses.send(responder.respond(None, self.now_s - self.origin_s))

    def _check_bounds(self, number: int, x: Any) -> None:
        if self.schedule.task != "straight":
            size = abs(x).max()
            require(size < BOUNDS[self.schedule.task], f"divergence: node {number} has a number of size {size:.3g}")
        elif (fault := self.schedule.faults[0]).node != number and fault.kind == "freeze":
            way = self._measure_way(x)
            self.farthest[number] = max(self.farthest[number], way)
            is_behind = way < self.farthest[number] - MOST_SETBACK and self.now_s > fault.until_s
            require(not is_behind, f"node {number} is pulled back")

    def _measure_way(self, models: Any) -> Any:
        """Return how many straight steps lead to a model, or to each."""
        return (models - self.start) @ self.optima[0] / (self.optima[0] @ self.optima[0])

    def _begin_fault(self, fault: Fault) -> None:
        if (node := self.nodes.get(fault.node)) is None or (fault.kind == "death" and len(self.nodes) == 1):
            return
        self.counts[f"{fault.kind}s"] += 1
        if fault.kind == "death":
            self.nodes.pop(fault.node).end()
            node.host.liveness.declare_dead(fault.node)
            self.call_at(fault.until_s, self._restart, node)
            return
        node.paused_until_s = max(node.paused_until_s, fault.until_s)
        if fault.kind == "freeze":
            node.frozen_until_s = max(node.frozen_until_s, fault.until_s)

    def _restart(self, dead: Streamer) -> None:
        node = Streamer(dead.host, self.schedule.mixer, torch.zeros_like(dead.x), returns=True)
        self._returning += 1
        node.run(self._rejoin, node)

    def _rejoin(self, node: Streamer) -> None:
        node.join()
        self._returning -= 1
        self.may_copy.add(node.number)
        self._add_node(node)
        self._train(node)

    def _check_copiers(self) -> None:
        """A node may copy once it has had a pause in which a neighbor made steps."""
        for number in self.ledger.copiers - self.may_copy:
            times_s = [*(end_s for end_s, _ in self.steps[number]), self.now_s]
            pauses = [(from_s, until_s) for from_s, until_s in pairwise(times_s) if until_s - from_s > 40]
            neighbors = [self.steps[sum(pair) - number] for pair in self.pairs if number in pair]
            worked_s = [sum(s for end_s, s in steps if a < end_s <= b) for a, b in pauses for steps in neighbors]
            require(max(worked_s, default=0) > 25, f"node {number} copies, though it has not stood still")
            self.may_copy.add(number)

    def _check_others_go_on(self) -> None:
        starved = self.ledger.find_starved(self.nodes.keys() - {self.schedule.faults[0].node})
        require(not starved, f"during the standstill, {starved}")

    def _check_references(self) -> None:
        """Members that have the same tag for a fragment have the same reference, but for rounding."""
        parts = self.schedule.mixer.split_model(self.schedule.size)
        for one, other in combinations([node.state.streams for node in self.nodes.values()], 2):
            for ours, theirs in ((one[index], other[index]) for index in one.keys() & other.keys()):
                if ours.reference is not None:
                    a, b = ours.reference.numpy(), theirs.reference.numpy()
                    same = [part for part, *tags in zip(parts, ours.tags, theirs.tags, strict=True) if len({*tags}) < 2]
                    apart = max((abs(a[part] - b[part]).max() for part in same), default=0.0)
                    require(apart < NEAR * max(1.0, abs(a).max()), f"references of one tag are {apart:.2g} apart")

    def _look_for_end(self) -> None:
        self._check_references()
        has_moved = any(node.state.partners for node in self.nodes.values())  # so a group need not join its members
        starved = "" if has_moved else self.ledger.find_starved(self.nodes)
        self._unmet = "a segment or a return goes on" if self.ends or self._returning else starved or self._find_apart()
        self.is_over, calm_s = not self._unmet, self.now_s - self.schedule.calm_s
        require(self.is_over or calm_s < MOST_CALM_S, f"in the calm, {self._unmet}")
        if not self.is_over:
            self.call_at(self.now_s + 2 + calm_s / 8, self._look_for_end)

    def _find_apart(self) -> str:
        for part in find_components(self.nodes, self.pairs):
            models = np.stack([self.nodes[number].x.numpy() for number in part])
            if self.schedule.task == "quadratic":
                apart, most = np.abs(models - self.optima[0]).max(), NEAR
            elif self.schedule.task == "still":
                apart, most = np.ptp(models, axis=0).max(), self._most_spread
            else:
                apart, most = np.ptp(self._measure_way(models)), MOST_SETBACK
            if apart > most:
                return f"no convergence: nodes {part} stay {apart:.2g} apart"
        return ""

    def _check_drained(self) -> None:
        for number, node in self.nodes.items():
            require(node.is_quiet, f"the segment has ended, but messages to node {number} are left")
            state = node.state
            left = [name for name in ("holds", "overdue", "waiting", "pending") if getattr(state, name)]
            left += ["a late member"] * any(neighbor.overdue for neighbor in state.pace.neighbors.values())
            require(not left, f"deadlock: all is quiet, but node {number} has {left}")
            self.ledger.check_model(number, node.x, max(1.0, node.x.abs().max().item()))

    def _resume(self) -> None:
        self.counts["segments"] += 1
        del self.ends[0]
        at_s = self.now_s + self.random.choice([0, 100])
        self.origin_s = self.random.choice([self.origin_s, at_s])  # as in a new run that loads the state
        for node in self.nodes.values():
            node.reload()
            node.run(self._train, node, at_s=at_s + self.random.random())
        self._done.clear()


@collect_afterwards()
@use_stand_ins()
def run_schedule(seed: int) -> Counter[str]:
    """Run the faults of a seed, and return the counts of faults and events.

    Raises:
        InvariantError: an invariant does not hold.
    """
    run, take_snapshot = Run(draw_schedule(seed)), StreamingNode.take_snapshot

    def watch_snapshot(node: StreamingNode, fused: FusedPass, hold: Hold) -> Any:
        taken = take_snapshot(node, fused, hold)
        run.ledger.see_snapshot(node, fused, hold.request.fragment, taken)
        return taken

    def watch_packets(node: StreamingNode) -> Any:
        run.ledger.see_sent(node.peer.node, node.queued)
        return pop_outgoing(node)

    pop_outgoing = StreamingNode.pop_outgoing
    room = 0 if run.schedule.has_little_room else costs.ROOM_NUMBERS
    with (
        patch.object(StreamingNode, "take_snapshot", watch_snapshot),
        patch.object(StreamingNode, "pop_outgoing", watch_packets),
        closing(run),
        patch.object(costs, "ROOM_NUMBERS", room),
    ):
        run.finish()
    return run.counts
