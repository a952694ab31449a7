"""Builds, steps, reads and saves the nodes that one process trains, on behalf of the training loops.

A real process hosts one node (`hosted_rank.py`), and a simulator hosts all (`simulated_nodes.py`).
"""

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum, auto
from functools import cached_property
from typing import ClassVar, TypeVar

from torch import Tensor

from decentral.errors import (
    ConfigError,
    DecentralError,
    ExcludedNodeError,
    LostBarrierError,
    LostNeighborError,
    build_error,
)
from decentral.experiment.loops.snapshot import SharedObjective, Snapshot, capture, restore
from decentral.experiment.tasks.objective import Objective
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer
from decentral.patches.ddp_internals import read_ignored_names
from decentral.runtime.common_buffers import BufferBroadcast, can_broadcast
from decentral.runtime.drivers.driver import Driver, Step
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.drivers.traced_steps import StepTracer
from decentral.runtime.node import Node, OpenStep
from decentral.runtime.stored_vectors import page_out
from decentral.runtime.transport.groups.node_ranks import NodeRanks

T = TypeVar("T")
_PLACE = "the wait for its first rank"
_RECOVERABLE = {kind.__name__: kind for kind in (ExcludedNodeError, LostBarrierError)}
"""Errors after which a loop goes on. Their exit code does not tell them from others."""


class _Outcome(IntEnum):
    DONE = auto()
    FAILED = auto()
    NEEDS_SNAPSHOT = auto()


@dataclass(frozen=True)
class FirstRank:
    """All ranks of a node call each method together. In a node of one rank, and in a simulator, nothing is sent."""

    ranks: NodeRanks

    def decide(self, number: float) -> float:
        """Return the first rank's number."""
        return number if self.ranks.size == 1 else self.ranks.agree(_PLACE, number)[0][0]

    def run(self, action: Callable[[], object]) -> None:
        """Call `action` on the first rank, while the others wait. Its DecentralError is raised on all ranks."""
        self.save(lambda _: action(), lambda: None)

    def save(self, action: Callable[[Callable[[], T]], object], take_snapshot: Callable[[], T]) -> None:
        """Do as `run` does with `action(take_snapshot)`. Whenever that takes a snapshot, the other ranks do so too."""
        if self.ranks.size == 1:
            action(take_snapshot)
        elif self.ranks.is_first:
            self._act(action, take_snapshot)
        else:
            self._wait(take_snapshot)

    def _act(self, action: Callable[[Callable[[], T]], object], take_snapshot: Callable[[], T]) -> None:
        def take_together() -> T:
            self.decide(_Outcome.NEEDS_SNAPSHOT)
            return take_snapshot()

        try:
            action(take_together)
        except DecentralError as error:
            with suppress(LostNeighborError):
                self.decide(_Outcome.FAILED)
                described = [type(error).__name__, str(error), error.exit_code]
                self.ranks.broadcast_bytes(_PLACE, json.dumps(described).encode())
            raise
        self.decide(_Outcome.DONE)

    def _wait(self, take_snapshot: Callable[[], object]) -> None:
        while (outcome := self.decide(0)) == _Outcome.NEEDS_SNAPSHOT:
            with suppress(ConfigError):  # a state that cannot be saved; the first rank decides what follows
                take_snapshot()
        if outcome == _Outcome.FAILED:
            kind, text, exit_code = json.loads(self.ranks.broadcast_bytes(_PLACE, b""))
            error = _RECOVERABLE[kind](text) if kind in _RECOVERABLE else build_error(text, exit_code)
            error.echo = True
            raise error


@dataclass
class HostedNodes(ABC):
    """Builds and steps the nodes of this process; the training loop keeps the `Node` objects that `build` returns.

    Args:
        peers: by node, the method's view of the graph.
        objectives: by node, the module and minibatches from which gradients are computed.
        tracer: records the steps on a timeline.
    """

    algorithm: Algorithm
    driver: Driver
    peers: Mapping[int, Peer]
    objectives: Mapping[int, Objective]
    tracer: StepTracer | None = None
    nodes: Mapping[int, Node] = field(default_factory=dict, init=False, repr=False)  # once they are built
    mixes: ClassVar[bool] = True  # whether the nodes mix models, and so use the compiled sums of `primitives/`

    @cached_property
    def ranks(self) -> NodeRanks:
        """The ranks of this process's node; only one in a simulator."""
        return self.driver.ranks if isinstance(self.driver, RankDriver) else NodeRanks()

    @cached_property
    def first_rank(self) -> FirstRank:
        """Runs what only one of the node's ranks does: evaluations, checkpoints, and decisions by the clock."""
        return FirstRank(self.ranks)

    @property
    def transports(self) -> frozenset[str]:
        """The names of the transports that have carried the nodes' messages."""
        return self.driver.transports

    def build(self, starts: Mapping[int, Tensor]) -> dict[int, Node]:
        """Return the nodes before their first step, given the initial model `(d,)` of each."""
        nodes = {number: self._build_node(number, starts[number]) for number in self.driver.hosted_nodes}
        for start in starts.values():
            page_out(start)
        self.nodes = nodes
        return nodes

    def read_statistics(self) -> dict[str, int | float]:
        """Return the method's own statistics at the first node that `build` has returned."""
        node = next(iter(self.nodes.values()), None)
        return {} if node is None else self.algorithm.read_statistics(node.state, node.peer)

    @abstractmethod
    def _create_node(self, number: int, start: Tensor) -> Node:
        """Return a node with its own copy of the initial model `start: (d,)`."""

    def _build_node(self, number: int, start: Tensor) -> Node:
        """Create a node, and connect it to its objective and the tracer."""
        node = self._create_node(number, start)
        objective = self.objectives[number]
        if objective.adaptive_batches is not None:
            node.register_step_hook(objective.adaptive_batches.step)
        self._open_steps(node, objective)
        if objective.sparsity is not None:
            node.peer.resets.pruning = objective.sparsity.plan_pruning(start)
        objective.keeps_clipped = self.algorithm.stepping_method.follows_clipping
        node.tracer = self.tracer
        node.shared["objective"] = SharedObjective(objective)
        return node

    def _open_steps(self, node: Node, objective: Objective) -> None:
        """Let each step of a node begin by telling the objective its number."""

        def begin_objective_step(open_step: OpenStep, algorithm: Algorithm, state: State, peer: Peer) -> Step:
            objective.begin_step(peer.round)
            return open_step(algorithm, state, peer)

        node.register_step_hook(begin_objective_step)

    def prepare(self, node: Node) -> bool:
        """Get a node ready for its next step; return whether it has rejoined the run, with another state."""
        return node.prepare()

    @abstractmethod
    def run_round(self, nodes: Mapping[int, Node], round: int) -> dict[int, Tensor]:
        """Take a step of each node; return the loss `()` of each node that is still alive afterwards."""

    def broadcast_buffers(self, completed: int) -> None:
        """Give the nodes node 0's buffers after so many rounds, if the method allows that."""
        if self._buffer_broadcast is not None:
            self._buffer_broadcast.see_round(completed)

    @cached_property
    def _buffer_broadcast(self) -> BufferBroadcast | None:
        if not can_broadcast(self.driver, self.algorithm):
            return None
        modules = {number: objective.module for number, objective in self.objectives.items()}
        return BufferBroadcast(self.driver, self.algorithm, modules, read_ignored_names(next(iter(modules.values()))))

    def read_models(self, nodes: Mapping[int, Node]) -> dict[int, Tensor]:
        """Return the model `(d,)` of each node."""
        return {number: self.read_model(node) for number, node in nodes.items()}

    def read_model(self, node: Node) -> Tensor:
        """Return a node's model `(d,)`, which keeps its values until the next step."""
        return node.x

    def weigh_model(self, node: Node) -> tuple[Tensor, float] | None:
        """Return a node's summand of the averaged model and its weight, as `Algorithm.weighted_model` does."""
        return self.algorithm.weighted_model(node.state, node.peer)

    def capture(self, node: Node, round: int, seconds: float, progress: object = None) -> Snapshot:
        """Take a snapshot of a node for a checkpoint; it shares the node's memory. See `snapshot.capture`."""
        number = node.peer.node
        return capture(node.state, self.objectives[number], round, seconds, self.driver.bytes_sent[number], progress)

    def share_snapshots(self, saved: Mapping[int, Snapshot] | None) -> Mapping[int, Snapshot] | None:
        """Return the snapshots to resume from, which only a node's first rank has read; all its ranks call this."""
        return saved

    def _restore_state(self, node: Node, snapshot: Snapshot) -> None:
        restore(snapshot, node.state, self.objectives[node.peer.node])

    def restore(self, nodes: Mapping[int, Node], saved: Mapping[int, Snapshot]) -> None:
        """Restore the nodes from their snapshots."""
        for number, node in nodes.items():
            self._restore_state(node, saved[number])
            node.round = saved[number].round
            self.driver.bytes_sent[number] = saved[number].bytes_sent
