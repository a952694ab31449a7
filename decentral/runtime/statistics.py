"""The numbers of `decentral.stats`, which describe a node's run so far.

Reading them needs neither another node nor the store. For that, the distance to the neighbors' models is measured on
the messages that the method receives anyway, by a hook that `measure_distances` installs when a model is wrapped.
"""

from collections.abc import Collection, Mapping, Sequence
from math import prod, sqrt
from typing import Any

from decentral.interface.distance_meter import UNKNOWN, DistanceMeter, sum_neighbor_weights
from decentral.interface.peer import Collect, Effect, Exchange, Mix, Payload, Peer, Poll, Post, Ticket
from decentral.runtime.node import Node, Perform
from decentral.runtime.transport.frames import HEADER_BYTES

Statistics = dict[str, int | float]


def build_statistics(
    steps: int,
    bytes_sent: int,
    waited_s: float,
    neighbors: int,
    lost: int = 0,
    staleness: Sequence[int] = (),
    distance: float = 0.0,
) -> Statistics:
    """Return the dict of `decentral.stats`; `staleness` is a histogram, and `lost` a number of neighbors."""
    ages = {age: count for age, count in enumerate(staleness) if count}
    return {
        "steps": int(steps),
        "bytes_sent": int(bytes_sent),
        "waited_s": float(waited_s),
        "mean_staleness": sum(age * count for age, count in ages.items()) / max(sum(ages.values()), 1),
        "max_staleness": max(ages, default=0),
        "neighbors": neighbors,
        "living_neighbors": neighbors - lost,
        "neighbor_distance": distance,
    }


def read_statistics(node: Node, neighbors: Collection[int]) -> Statistics:
    """Return the statistics of a node; under a centralized method, all other nodes are its neighbors."""
    algorithm = node.algorithm
    peer = node.peer
    driver = node.driver
    count = peer.nodes - 1 if algorithm.centralized else len(neighbors)
    lost = count if driver.is_evicted else sum(neighbor in peer.lost for neighbor in neighbors)
    distance = peer.meter.read()
    # The meter sees only this rank's share of the model, so its norm is scaled up to estimate that of the whole model.
    if distance != UNKNOWN:
        distance *= sqrt(node.ranks.size)
    if count == 0 or (distance == UNKNOWN and algorithm.centralized and algorithm.needs_equal_models):
        distance = 0.0
    staleness = algorithm.staleness(node.state)
    notice_bytes = count_notice_bytes(node)
    bytes_sent = max(driver.bytes_sent[peer.node] - (notice_bytes or 0), 0)
    common = build_statistics(node.round, bytes_sent, node.waited_s, count, lost, staleness, distance)
    if notice_bytes is not None:
        common["notice_bytes"] = notice_bytes
    return common | algorithm.read_statistics(node.state, peer)


def count_notice_bytes(node: Node) -> int | None:
    """Return the part of the driver's `bytes_sent` that only ends rounds; None if the method sends no such notices."""
    notices = node.algorithm.count_notices(node.state)
    return None if notices is None else notices[0] * HEADER_BYTES + notices[1]


def measure_distances(node: Node) -> None:
    """Start to measure how far the node's model is from its neighbors' models, for `read_statistics` to report."""
    node.peer.meter = DistanceMeter(node.x, [prod(block.shape) for block in node.peer.layout])
    node.register_effect_hook(MeteredMessages(node.peer).answer)


class MeteredMessages:
    """An effect hook of a `Node` that shows the peer's meter the neighbors' models as they arrive.

    A payload is a tuple of tensors. If this node's payload has its model at some index, the tensors that arrive at that
    index are taken for the neighbors' models. Methods that send anything else tell the meter themselves. A `Mix` does
    not return the neighbors' models, so the meter infers the distance from how far the mixing moves this node's model.
    """

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._meter = peer.meter
        self._posted: dict[Ticket, Payload] = {}

    def answer(self, perform: Perform, effect: Effect[Any]) -> object:
        """Answer one effect with the help of `perform`."""
        if isinstance(effect, Mix) and effect.work is not None:
            with self._meter.follow_pieces(effect.x, sum_neighbor_weights(effect.row), effect.work) as work:
                return perform(Mix(effect.x, effect.row, work))
        if isinstance(effect, Mix) and (scale := self._meter.find_scale(effect.x)):
            # The exchange may add neighbors to `lost`, so the lambda sums the weights only after the exchange.
            row, lost = effect.row, self._peer.lost
            with self._meter.follow(effect.x, lambda: scale * sum_neighbor_weights(row.without(lost) if lost else row)):
                return perform(effect)
        answer = perform(effect)
        match effect:
            case Exchange():
                self._compare(effect.messages.like, answer)
            case Post():
                self._posted[answer] = effect.messages.like
            case Collect():
                self._compare(self._posted.pop(effect.ticket, ()), answer)
            case Poll():
                self._compare(effect.like, {j: arrival.payload for j, arrival in answer.items()})
        return answer

    def _compare(self, own: Payload, received: Mapping[int, Payload]) -> None:
        """If `own` holds the model, record its difference from the weighted mean of the models in `received`."""
        for place, vector in enumerate(own if received else ()):
            if scale := self._meter.find_scale(vector):
                # A method that counts its own turns of the graph may have used another row than this round's. If this
                # row lacks one of the senders, all senders get the same weight.
                row = self._peer.row().weights
                weights = {j: row[j] if received.keys() <= row.keys() else 1.0 for j in received}
                share = sum(weights.values())
                terms = [(weights[j], received[j][place]) for j in received]
                self._meter.record([*terms, (-share, vector)], scale * share)
