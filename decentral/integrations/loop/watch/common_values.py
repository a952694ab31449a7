"""Compares what ranks have in common under DDP, and may not under gossip: steps, learning rates and buffers.

Each rank publishes these values now and then, and the first node compares those of the same moment. No rank waits for
another, so a difference is found at the first node's next check. Where ranks wait for each other anyway, the values
travel with that barrier.

Learning rates that the script sets by hand end the training, if they were equal in `wrap` and now rest at different
values. Any other difference may be intended or pass, as between two steps of one schedule, so it is only named once.
"""

import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from decentral.errors import ConfigError, find_stack_level
from decentral.runtime.common_buffers import compute_checksum, is_check_due, may_lose_nodes, read_buffers
from decentral.runtime.replica.replica import Replica
from decentral.runtime.transport.store.errors import StoreError

_KEPT_MOMENTS = 3
_BOARD = "common values"
_ADVICE = {
    "step": "take the same number of steps on every node",
    "learning rate": "compute it from values that all nodes share",
    "buffer": "this method cannot copy it during training, and the averaged model has the first node's; if nodes "
    'need the same values, use a synchronous method without `survive`, and otherwise pass buffers="local"',
}

Values = dict[str, dict[str, Any]]
"""By kind and name, the values of one node at one moment."""


class CommonValues:
    """One rank's part in the comparison. Only the first rank of each node takes part.

    Attributes:
        compared_buffers: names of the buffers that are meant to be equal, although nothing keeps them so.
        may_differ: whether this node's learning rate may differ for a known reason, such as a step that it has skipped.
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
        self._first_rates = self._read_rates()
        self._earlier_rates: list[float] = []  # of the round before a check
        self._barrier_rows: Mapping[int, Sequence[float]] = {}  # of the latest barrier that followed a step
        self._barrier_steps = 0
        self._refusal: str | None = None
        self.compared_buffers: Sequence[str] = ()
        self.may_differ = may_lose_nodes(replica.driver) or not replica.algorithm.communicates

    def see_round(self) -> None:
        """Publish and compare the values if that is due after the round that has just ended.

        Raises:
            ConfigError: the nodes' learning rates have come apart.
        """
        round = self._replica.round
        if self._takes_part and is_check_due(round):
            # After a load the nodes may repeat a round with other values, and asynchronous ones load at different
            # rounds, between two segments. A count of loads would not do, since one rank may load weights alone.
            self._rewinds += round <= self._checked_round
            self._checked_round = round
            self._publish(f"round {round} in segment {self._replica.node.segment} after {self._rewinds} rewinds")
            self._compare()
        self._earlier_rates = self._read_rates() if is_check_due(round + 1) else []
        if (difference := self._refusal) is not None:
            self._refusal = None
            raise ConfigError(
                f"{difference}, although they began equal; set learning rates from values that all nodes share, such "
                "as a loss within decentral.evaluate_averaged; to give each node its own, use a scheduler such as "
                "LambdaLR"
            )

    @property
    def _must_agree(self) -> bool:
        """Whether nothing explains a learning rate of this node's own. A scheduler may follow the node's batch size."""
        return not (self.may_differ or any("initial_lr" in group for group in self._replica.local.groups))

    def _read_rates(self) -> list[float]:
        """Return the learning rate of each parameter group; 0 if it has none."""
        return [float(group.get("lr") or 0.0) for group in self._replica.local.groups]

    def _publish(self, moment: str) -> None:
        replica = self._replica
        values: Values = {}
        if not replica.is_asynchronous:  # whose nodes have their own pace
            rates = self._read_rates()
            values["learning rate"] = {str(group): rate for group, rate in enumerate(rates)}
            if rates == self._earlier_rates and self._must_agree:
                values["resting"] = {"first rates": self._first_rates}
        if replica.round.bit_count() == 1:
            buffers = read_buffers(replica.model.module, self.compared_buffers)
            values["buffer"] = {name: compute_checksum(buffer) for name, buffer in buffers.items()}
        self._moments = dict([*self._moments.items(), (moment, values)][-_KEPT_MOMENTS:])
        with suppress(StoreError):  # the store is gone
            self._coordination.post(_BOARD, self._moments)

    def _compare(self) -> None:
        """At the first living node, compare its values with those that the others have published."""
        if not self._takes_part or self._replica.driver.living_nodes[0] != self._node:
            return
        others = [node for node in range(self._nodes) if node != self._node]
        with suppress(StoreError):  # the store is gone
            for other, moments in self._coordination.read_posts(_BOARD, others).items():
                for moment in [moment for moment in moments if moment in self._moments]:
                    self._compare_moment(other, self._moments[moment], moments[moment])

    def _compare_moment(self, other: int, own: Values, theirs: Values) -> None:
        for kind in _ADVICE.keys() & own.keys() & theirs.keys():
            difference = self._describe(kind, other, own[kind], theirs[kind])
            if difference and kind == "learning rate" and "resting" in own and own["resting"] == theirs.get("resting"):
                self._refusal = difference
            else:
                self._warn(kind, difference)

    def compare_at_barrier(self, patience_s: float, *, follows_job_step: bool) -> None:
        """Wait for all living nodes, and compare their steps and their first learning rates at once.

        Args:
            follows_job_step: whether the script has loops of `optimizer.steps`, which keep schedulers at one step.
        """
        replica = self._replica
        driver = replica.driver
        has_stepped = replica.step_count > self._barrier_steps
        self._barrier_steps = replica.step_count
        numbers = [replica.round, self._read_rates()[0], self._first_rates[0], has_stepped and self._must_agree]
        rows = dict(enumerate(driver.gather({self._node: [*map(float, numbers)]}, patience_s)))
        first, *others = driver.living_nodes
        if not self._takes_part or first != self._node:
            return
        own_round, own_rate, own_first_rate, _ = rows[first]
        for other in others:
            round, rate, first_rate, _ = rows[other]
            if not replica.is_asynchronous:
                self._warn("step", self._describe("step", other, {"": own_round}, {"": round}))
            is_same_step = round == own_round or (follows_job_step and replica.is_asynchronous)
            if is_same_step and first_rate == own_first_rate and self._have_rested(rows, (first, other)):
                self._refusal = self._refusal or self._describe("learning rate", other, {"": own_rate}, {"": rate})
        self._barrier_rows = rows

    def _have_rested(self, rows: Mapping[int, Sequence[float]], nodes: Sequence[int]) -> bool:
        """Return whether some nodes have trained since the last barrier, and still have the rates that they had."""
        earlier = self._barrier_rows
        return all(node in earlier and earlier[node][1] == rows[node][1] and rows[node][3] for node in nodes)

    def compare_at_end(self) -> None:
        """Name the differences that no step has found. An error would come too late now."""
        self._compare()
        self._warn("learning rate", self._refusal)

    def _warn(self, kind: str, difference: str | None) -> None:
        if difference is not None and kind not in self._told:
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
