"""Compares what ranks have in common under DDP, and may not under gossip: steps, learning rates and buffers.

Each rank publishes these values now and then, and the first node compares those of the same moment. No rank waits for
another, so a difference is found at the first node's next check. Where ranks wait for each other anyway, the values
travel with that barrier. Each kind of difference is named once.
"""

import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any
from zlib import crc32

from decentral.errors import find_stack_level
from decentral.integrations.loop.replica import Replica
from decentral.runtime.bitwise_equality import to_bytes
from decentral.runtime.shards import get_shard
from decentral.runtime.transport.store.errors import StoreError

CHECK_EVERY = 256
"""Rounds between two checks. The first rounds are checked more often: at each power of two, as buffers always are."""
_KEPT_MOMENTS = 3
_BOARD = "common values"
_ADVICE = {
    "step": "take the same number of steps on every node",
    "learning rate": "give schedulers such as ReduceLROnPlateau a value that all nodes share",
    "buffer": "parameters are averaged, but each node keeps its own buffers; for BatchNorm use GroupNorm, or "
    'buffers="average"; other buffers need algorithm="tree-allreduce", which broadcasts node 0\'s '
    "buffers as DDP does",
}

Values = dict[str, dict[str, Any]]
"""By kind and name, the values of one node at one moment."""


class CommonValues:
    """One rank's part in the comparison. Only the first rank of each node takes part.

    Attributes:
        compares_buffers: whether the nodes' buffers are meant to be equal.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._coordination = replica.driver.coordination
        self._node = replica.node.peer.node
        self._nodes = replica.node.peer.nodes
        self._takes_part = self._nodes > 1 and replica.ranks.is_first
        self._moments: dict[str, Values] = {}
        self._checked_round = 0
        self._rewinds = 0  # how often a load has taken the node back before its latest check
        self._told: set[str] = set()
        self.compares_buffers = not replica.is_plain

    def see_round(self) -> None:
        """Publish and compare the values if that is due after the round that has just ended."""
        round = self._replica.round
        is_power_of_two = round & (round - 1) == 0
        if is_power_of_two or round % CHECK_EVERY == 0:
            # After a load the nodes may repeat a round with other values, and asynchronous ones load at different
            # rounds, between two segments. A count of loads would not do, since one rank may load weights alone.
            self._rewinds += round <= self._checked_round
            self._checked_round = round
            moment = f"round {round} in segment {self._replica.node.segment} after {self._rewinds} rewinds"
            self._publish(moment, with_buffers=is_power_of_two)
            self.compare()

    def _publish(self, moment: str, *, with_buffers: bool) -> None:
        if not self._takes_part:
            return
        values = self._name_numbers(self._list_numbers())
        if with_buffers and self.compares_buffers:
            values["buffer"] = self._digest_buffers()
        self._moments = dict([*self._moments.items(), (moment, values)][-_KEPT_MOMENTS:])
        with suppress(StoreError):  # the store is gone
            self._coordination.post(_BOARD, self._moments)

    def compare_at_barrier(self, patience_s: float) -> None:
        """Wait for all living nodes, and compare their steps and their first learning rates at once."""
        driver = self._replica.driver
        rows = driver.gather({self._node: self._list_numbers()[:2]}, patience_s)
        first, *others = driver.living_nodes
        for other in others if self._takes_part and first == self._node else ():
            self._warn_of_differences(other, self._name_numbers(rows[first]), self._name_numbers(rows[other]))

    def _list_numbers(self) -> list[float]:
        """Return the node's round, followed by the learning rate of each parameter group; 0 if it has none."""
        return [float(self._replica.round), *(float(group.get("lr") or 0.0) for group in self._replica.local.groups)]

    def _name_numbers(self, numbers: Sequence[float]) -> Values:
        if self._replica.is_asynchronous:  # whose nodes have their own pace
            return {}
        return {"step": {"": numbers[0]}, "learning rate": {str(group): lr for group, lr in enumerate(numbers[1:])}}

    def _digest_buffers(self) -> dict[str, int]:
        """Return a checksum of each buffer that a `state_dict` has; the others are caches."""
        model = self._replica.model
        digests = {}
        for name, buffer in model.name_shared_buffers().items():
            owner, _, own_name = name.rpartition(".")
            is_saved = own_name not in model.module.get_submodule(owner)._non_persistent_buffers_set
            if is_saved and not (buffer.is_sparse or buffer.is_meta) and get_shard(buffer) is buffer:
                digests[name] = crc32(to_bytes(buffer.detach().contiguous()).numpy().data)
        return digests

    def compare(self) -> None:
        """At the first living node, warn of the differences between its values and those that others have published."""
        if not self._takes_part or self._replica.driver.living_nodes[0] != self._node:
            return
        others = [node for node in range(self._nodes) if node != self._node]
        with suppress(StoreError):  # the store is gone
            for other, moments in self._coordination.read_posts(_BOARD, others).items():
                for moment in [moment for moment in moments if moment in self._moments]:
                    self._warn_of_differences(other, self._moments[moment], moments[moment])

    def _warn_of_differences(self, other: int, own: Values, theirs: Values) -> None:
        for kind in [kind for kind in own if kind in theirs and kind not in self._told]:
            if (difference := self._describe(kind, other, own[kind], theirs[kind])) is not None:
                self._told.add(kind)
                warnings.warn(f"{difference}; {_ADVICE[kind]}", stacklevel=find_stack_level())

    def _describe(self, kind: str, other: int, own: Mapping[str, Any], theirs: Mapping[str, Any]) -> str | None:
        names = [name for name in own if theirs.get(name, own[name]) != own[name]]
        if not names:
            return None
        if kind != "buffer":
            return f"node {other} is at {kind} {theirs[names[0]]:g}, node {self._node} at {own[names[0]]:g}"
        further = f" and {len(names) - 1} more" if len(names) > 1 else ""
        return f"nodes {self._node} and {other} differ in the buffer {names[0]}{further}"
