"""Hosts the node of a real rank. Its steps are those of a user's loop, on the `Replica` that `decentral.wrap` uses.

    replica.begin()
    loss.backward()
    replica.step(loss)
    optimizer.zero_grad()

`HostedShare` and `HostedDDP` are the variants for a node of several ranks and for the DDP baseline.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

from torch import Tensor, nn

from decentral.experiment.loops.hosted_nodes import HostedNodes
from decentral.experiment.loops.snapshot import Snapshot
from decentral.experiment.tasks.module_optimizer import ModuleOptimizer
from decentral.experiment.tasks.objective import Objective, explain_model_errors
from decentral.integrations.loop.state.shared_state import divide_optimizer
from decentral.interface.algorithm import Algorithm
from decentral.interface.local_problem import Batch
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import Computation, Peer, RepeatedGradient
from decentral.runtime.drivers.driver import GradientFunction
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.handover import OPTIMIZER
from decentral.runtime.node import Node
from decentral.runtime.replica.local_parameters import hide_gradients
from decentral.runtime.replica.replica import Replica
from decentral.seeding import derive_seed


class Backpropagated(NamedTuple):
    """The answer to a request for a minibatch's gradient, which is in the parameters' `grad`."""

    loss: Tensor  # ()


class HostedRank(HostedNodes):
    """Hosts the one node of this process. Methods without a docstring have one in `HostedNodes`.

    Args:
        algorithm: with the experiment's factory of local optimizers.

    Attributes:
        replica: the node's model on this rank, once `build` has been called.
        gradient: answers the method's requests. It may be wrapped, for example to time it.
    """

    driver: RankDriver
    replica: Replica

    def __init__(self, algorithm: Algorithm, driver: RankDriver, peer: Peer, objective: Objective) -> None:
        super().__init__(algorithm, driver, {peer.node: peer}, {peer.node: objective})
        self.gradient: GradientFunction = self._compute
        self._objective = objective

    @property
    def transports(self) -> frozenset[str]:
        return self.replica.transports

    def _create_node(self, number: int, start: Tensor) -> Node:
        factory = self.algorithm.local
        assert isinstance(factory, TorchOptimizerFactory)
        self._local = ModuleOptimizer(factory, self._objective.module, self._list_optimized())
        self._local.whole.write_weights(start)
        self._objective.hold_parameters_by(self._local.whole)
        self.replica = self._build_replica(replace(self.algorithm, local=self._local), self.peers[number])
        self.replica.shared[OPTIMIZER] = divide_optimizer(self._local.optimizer, self.replica.model)
        return self.replica.node

    def _list_optimized(self) -> list[nn.Parameter]:
        return [parameter for parameter in self._objective.module.parameters() if parameter.requires_grad]

    def _build_replica(self, algorithm: Algorithm, peer: Peer) -> Replica:
        peer.layout = self._local.model.layout
        return Replica(algorithm, self._local, peer, self.driver)

    def prepare(self, node: Node) -> bool:  # noqa: ARG002
        return self.replica.prepare()

    def run_round(self, nodes: Mapping[int, Node], round: int) -> dict[int, Tensor]:  # noqa: ARG002
        return {self.replica.node.peer.node: self.run_step()}

    def run_step(self) -> Tensor:
        """Take a step of the node, and return its loss `()`."""
        replica = self.replica
        try:
            replica.begin()
            while (request := replica.request) is not None:
                answer = request.ask(self.gradient)
                replica.mark_clipped(self._objective.pop_clipped())
                if isinstance(answer, Backpropagated):
                    replica.step(answer.loss)
                else:
                    replica.answer(answer)
        except BaseException as error:
            replica.node.abort(error)
            raise
        self._clear_gradients()
        assert replica.node.loss is not None
        return replica.node.loss

    def _clear_gradients(self) -> None:
        for parameter in self.replica.model.parameters:
            parameter.grad = None

    def _compute(self, at: Tensor, computation: Computation[Any] | None = None) -> Any:
        """Backpropagate the next minibatch, or the last one again; leave any other computation to the objective."""
        objective = self._objective
        if computation is None or type(computation) is RepeatedGradient:
            batch = objective.next_batch() if computation is None else objective.get_last_batch()
            self._clear_gradients()
            return Backpropagated(self._backpropagate(at, batch, is_extra=computation is not None))
        with hide_gradients(self.replica.model.parameters):  # the method may yet step with them
            return objective.gradient(at, computation)

    def _backpropagate(self, at: Tensor, batch: Batch, *, is_extra: bool) -> Tensor:
        """Give the parameters the gradients of a minibatch at the weights `at: (d,)`, and return its loss `()`."""
        with explain_model_errors():
            loss = self._objective.backpropagate(at, batch, is_extra=is_extra)
        self._local.whole.adopt_moved()  # by the forward pass, as an LSTM's may
        self._objective.finish_gradients(self._local.factory.unused)
        return loss

    def _slice(self, batch: Batch) -> tuple[Batch, float]:
        """Return this rank's part of the node's minibatch, and the weight that makes the ranks' mean that of all.

        With fewer samples than ranks, each rank takes all.
        """
        ranks = self.ranks
        if ranks.size == 1:
            return batch, 1
        seed = derive_seed(batch.seed, ranks.index, "forward of a rank")
        if ranks.size > len(batch.targets):
            return Batch(batch.inputs, batch.targets, seed), 1
        inputs = batch.inputs.tensor_split(ranks.size)[ranks.index]
        targets = batch.targets.tensor_split(ranks.size)[ranks.index]
        return Batch(inputs, targets, seed), len(targets) * ranks.size / len(batch.targets)

    def read_model(self, node: Node) -> Tensor:  # noqa: ARG002
        return self._local.whole.x

    def capture(self, node: Node, round: int, seconds: float, progress: object = None) -> Snapshot:
        with self._use_stored_optimizer():
            return super().capture(node, round, seconds, progress)

    def _restore_state(self, node: Node, snapshot: Snapshot) -> None:
        with self._use_stored_optimizer():
            super()._restore_state(node, snapshot)
        self.replica.model.point_at(node.x)

    @contextmanager
    def _use_stored_optimizer(self) -> Iterator[None]:
        """Let the method's state have the optimizer in the form of a checkpoint, within the context."""
        state = self.replica.state
        local = state.local
        state.local = self._local.stored if local is self._local else local
        try:
            yield
        finally:
            state.local = local
