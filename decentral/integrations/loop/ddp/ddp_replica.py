"""The `Replica` of `ddp`, `tree-allreduce` and `none`, whose optimizer steps as in an ordinary PyTorch loop.

torch's DDP has averaged the gradients by the time of `step`; under `none` nobody has.
"""

from collections.abc import Collection
from functools import partial

from torch import Tensor

from decentral.interface.absence import NO_LOSS
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Peer
from decentral.runtime.ddp.communication_building import choose_node_class
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.ddp.ddp_node import BackwardPass, DDPNode
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.replica.replica import Replica
from decentral.runtime.replica.user_optimizer import Closure, UserOptimizer


class DDPReplica(Replica):
    """A `Replica` with a `DDPNode`. Methods without a docstring have one in `Replica`.

    Args:
        communication: says how DDP averages; None for a node that trains alone. The caller builds DDP, by
            `node.connect`.
    """

    node: DDPNode
    is_plain = True

    def __init__(
        self,
        algorithm: Algorithm,
        local: UserOptimizer,
        peer: Peer,
        driver: RankDriver,
        communication: DDPCommunication | None,
    ) -> None:
        self.communication = communication
        super().__init__(algorithm, local, peer, driver)
        self.has_one_model = communication is not None
        self.accumulates = communication is not None and communication.every > 1
        self._has_sent = False

    def _build_node(self, peer: Peer) -> DDPNode:
        model = self.model
        parts = self.algorithm, model.x, peer, self.driver, [*model.parameters, *model.local_tensors.parameters]
        return DDPNode(*parts) if self.communication is None else choose_node_class(self.driver, peer)(*parts)

    @property
    def has_memory(self) -> bool:
        return self.communication is not None and self.communication.has_error_feedback

    @property
    def needs_equal_models(self) -> bool:
        return self.has_one_model

    @property
    def needs_one_start(self) -> bool:
        return self.has_one_model

    @property
    def transports(self) -> frozenset[str]:
        return frozenset() if self.communication is None else frozenset({str(self.communication.transport)})

    @property
    def keeps_gradients(self) -> bool:
        """True if the parameters' gradients are being accumulated for a later step, and must not be zeroed."""
        return bool(self.node.state.gradients)

    def begin(self, *, is_late: bool = False) -> bool:
        """Begin a round, and give the parameters the kept gradients; `is_late` if the backward pass is over."""
        self.node.begin()
        if is_late:
            self.node.add_kept_gradients()
        else:
            self.node.restore_gradients()
        return True

    def read_statistics(self) -> dict[str, int | float]:
        return {} if self.communication is None else self.communication.read_statistics()

    def mark_sent(self) -> None:
        """Say that DDP has begun to communicate for the round under way."""
        self._has_sent = True

    def step(self, loss: Tensor | None = None, closure: Closure | None = None, *, skip: bool = False) -> None:
        if not self.has_one_model:
            skip = self.ranks.any("a step", skip)
        self.step_count += 1
        step_optimizer = partial(self._step_optimizer, loss, closure, skip)
        self.node.answer(BackwardPass(NO_LOSS if loss is None else loss, step_optimizer))

    def _step_optimizer(self, loss: Tensor | None, closure: Closure | None, skip: bool) -> None:
        if self.accumulates:  # the node has kept zeros in place of missing gradients, which a step would not skip
            for parameter in self.model.local_tensors.parameters:
                if parameter.grad is not None and not parameter.grad.any():
                    parameter.grad = None
        if not skip:
            self.node.update(partial(self.local.step_plainly, loss, closure))  # a closure may average again
        self._has_sent = False

    @property
    def can_withdraw(self) -> bool:
        return False  # by the time of a step, DDP has sent the gradients

    def withdraw(self) -> bool:
        if self._has_sent:
            return False
        self.node.withdraw()
        return True

    def restart(self, keep: Collection[str] | None = None) -> None:  # noqa: ARG002
        if self.communication is not None:
            self.communication.forget_errors()

    @property
    def committed(self) -> int:
        completed = self.round
        return completed + 1 if self._is_committed or self._has_sent else completed

    def end(self, why: str) -> None:
        super().end(why)
        self._has_sent = False
        if self.communication is not None:
            self.communication.close()
