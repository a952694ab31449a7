"""A simulated network that also delays, duplicates and damages messages, and holds them back in partitions."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from math import inf
from random import Random
from typing import Any, NamedTuple

import torch

from decentral.runtime.simulator.network import Network
from decentral.runtime.simulator.packets import Packet


class Partition(NamedTuple):
    """A time in which nothing passes between the nodes of `side` and the others."""

    side: Collection[int]
    from_s: float
    until_s: float = inf

    def separates(self, node: int, other: int) -> bool:
        """Whether two nodes are on different sides."""
        return (node in self.side) != (other in self.side)


class Corruption(NamedTuple):
    """From `at_s` on, the first message of `node` has `value` in place of a number; if compressed, all bits set."""

    node: int
    at_s: float
    value: float


@dataclass(frozen=True)
class NetworkFaults:
    """Faults besides the crashes and lost messages of `VirtualTime`; none by default.

    Attributes:
        seed: of the draws for each message.
        delayed: share of messages that take up to `delay_s` longer, so that later ones may overtake them.
        duplicated: share of messages of which a copy arrives up to `delay_s` later.
        until_s: time from which messages are neither delayed nor duplicated.
    """

    seed: int = 0
    delayed: float = 0.0
    duplicated: float = 0.0
    delay_s: float = 0.0
    until_s: float = inf
    partitions: Sequence[Partition] = ()
    corruptions: Sequence[Corruption] = ()


class FaultyNetwork(Network):
    """The links of all nodes, with faults; further arguments as of `Network`."""

    def __init__(self, faults: NetworkFaults, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.faults, self._random = faults, Random(faults.seed)
        self._corruptions = [*faults.corruptions]
        self._partitions = sorted(faults.partitions, key=lambda partition: partition.from_s)

    def reachable_s(self, node: int, other: int, at_s: float) -> float:
        """Return the first time from `at_s` on at which no partition separates two nodes."""
        for each in self._partitions:
            if each.from_s <= at_s < each.until_s and each.separates(node, other):
                at_s = each.until_s
        return at_s

    def _disturb(self, packet: Packet, arrivals_s: list[float], at_s: float) -> list[float]:
        self._corrupt(packet, at_s)
        faults, draw = self.faults, self._random.random
        if at_s >= faults.until_s:
            return arrivals_s
        if draw() < faults.delayed:
            self.observer.on_fault("delay", packet.receiver)
            delay_s = draw() * faults.delay_s
            arrivals_s = [each + delay_s for each in arrivals_s]
        if draw() < faults.duplicated:
            arrivals_s.append(arrivals_s[0] + draw() * faults.delay_s)
        return arrivals_s

    def _corrupt(self, packet: Packet, at_s: float) -> None:
        due = next((each for each in self._corruptions if each.node == packet.sender and each.at_s <= at_s), None)
        if due is None:
            return
        payload = tuple(tensor.contiguous().clone() for tensor in packet.payload)
        if floats := [tensor.view(-1) for tensor in payload if tensor.is_floating_point() and tensor.numel()]:
            numbers = self._random.choice(floats)
            numbers[self._random.randrange(len(numbers))] = due.value
        elif payload and payload[0].dtype == torch.uint8:
            payload[0].fill_(255)
        else:
            return
        packet.payload = payload
        self._corruptions.remove(due)
