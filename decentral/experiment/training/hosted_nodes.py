"""The nodes of an experiment that one process trains, each with the objective that answers its requests."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from decentral.experiment.training.objective import Objective
from decentral.experiment.training.snapshot import SharedObjective, Snapshot, capture, restore
from decentral.interface.absence import NO_LOSS
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer
from decentral.runtime.drivers.driver import Driver, GradientFunction, Simulator, Step
from decentral.runtime.drivers.traced_steps import StepTracer
from decentral.runtime.node import Node, OpenStep
from decentral.runtime.stored_vectors import page_out


@dataclass
class HostedNodes:
    """The nodes that this process trains; peers and objectives are by node.

    Args:
        gradient: answers the requests of a real process's node; a simulator has such functions itself.
    """

    algorithm: Algorithm
    driver: Driver
    peers: Mapping[int, Peer]
    objectives: Mapping[int, Objective]
    gradient: GradientFunction | None = None
    tracer: StepTracer | None = None
    mixes: ClassVar[bool] = True  # by the compiled sums of `fused`

    @property
    def transports(self) -> frozenset[str]:
        """Names of what has carried the nodes' messages."""
        return self.driver.transports

    def build(self, starts: Mapping[int, Tensor]) -> dict[int, Node]:
        """Return the nodes before their first step, given the initial model `(d,)` of each."""
        nodes = {number: self._build_node(number, starts[number]) for number in self.driver.hosted_nodes}
        for start in starts.values():
            page_out(start)
        return nodes

    def _create_node(self, number: int, start: Tensor) -> Node:
        return Node(self.algorithm, start.clone(), self.peers[number], self.driver)

    def _build_node(self, number: int, start: Tensor) -> Node:
        node = self._create_node(number, start)
        objective = self.objectives[number]

        def begin_objective_step(open_step: OpenStep, algorithm: Algorithm, state: State, peer: Peer) -> Step:
            objective.begin_step(peer.round)
            return open_step(algorithm, state, peer)

        if objective.adaptive_batches is not None:
            node.register_step_hook(objective.adaptive_batches.step)
        node.register_step_hook(begin_objective_step)
        node.tracer = self.tracer
        node.shared["objective"] = SharedObjective(objective)
        return node

    def run_step(self, node: Node) -> Tensor:
        """Take a step of a real process's node; return its loss `()`."""
        return node.run_step(self.gradient or self.objectives[node.peer.node].gradient)

    def run_round(self, nodes: Mapping[int, Node], round: int) -> dict[int, Tensor]:
        """Take a step of each node; return the losses `()` of those that live to its end."""
        if not isinstance(self.driver, Simulator):
            return {number: self.run_step(node) for number, node in nodes.items()}
        losses = self.driver.advance({number: node.next_step() for number, node in nodes.items()}, round)
        for number, node in nodes.items():
            node.end_step(losses.get(number, NO_LOSS))
        return losses

    def read_models(self, nodes: Mapping[int, Node]) -> dict[int, Tensor]:
        """Return the model `(d,)` of each node."""
        return {number: self.read_model(node) for number, node in nodes.items()}

    def read_model(self, node: Node) -> Tensor:
        """Return a node's model `(d,)`, which keeps its values until the next step."""
        return node.x

    def weigh_model(self, node: Node) -> tuple[Tensor, float] | None:
        """Return a node's part of the averaged model, as `Algorithm.weighted_model` does."""
        return self.algorithm.weighted_model(node.state, node.peer)

    def capture(self, node: Node, round: int, seconds: float, progress: object = None) -> Snapshot:
        """Take a snapshot of a node, which shares its memory; see `snapshot.capture`."""
        number = node.peer.node
        return capture(node.state, self.objectives[number], round, seconds, self.driver.bytes_sent[number], progress)

    def _restore_state(self, node: Node, snapshot: Snapshot) -> None:
        restore(snapshot, node.state, self.objectives[node.peer.node])

    def restore(self, nodes: Mapping[int, Node], saved: Mapping[int, Snapshot]) -> None:
        """Restore the nodes from their snapshots."""
        for number, node in nodes.items():
            self._restore_state(node, saved[number])
            node.round = saved[number].round
            self.driver.bytes_sent[number] = saved[number].bytes_sent
