"""The node of the DDP baseline: torch's DistributedDataParallel averages its gradients during the backward pass.

Gradients stay in the parameters' `grad`, and the optimizer steps the parameters themselves: no step copies either.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decentral.errors import ConfigError
from decentral.interface.absence import begin_step
from decentral.interface.algorithm import Algorithm
from decentral.interface.optimizer_state import match_strides
from decentral.interface.peer import Computation, Gradient, Peer
from decentral.interface.plain_step import PlainState
from decentral.patches.ddp_internals import read_ignored_names
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.initial_model import broadcast_initial_model
from decentral.runtime.node import Node


class BackwardPass(NamedTuple):
    """The answer to the request of a `DDPNode`, once a minibatch's gradients are added to the parameters' `grad`."""

    loss: Tensor  # ()
    step_optimizer: Callable[[], None]


class DDPNode(Node):
    """A node that steps its optimizer with the mean gradient of all nodes and of `every` minibatches.

    It trains alone until `connect` is called.

    Args:
        parameters: the parameters that the optimizer trains.

    Attributes:
        model: torch's DDP, whose forward pass prepares the reducer for a backward pass.
        every: number of rounds for each step of the optimizer.
    """

    state: PlainState
    model: DistributedDataParallel
    is_guarded = False  # all nodes take the same step

    def __init__(
        self, algorithm: Algorithm, x: Tensor, peer: Peer, driver: Driver, parameters: Sequence[nn.Parameter]
    ) -> None:
        super().__init__(algorithm, x, peer, driver)
        self.every = 1
        self._parameters = parameters
        self._gradient = Gradient(x)
        self._count_bytes: Callable[[int], int] = lambda _: 0

    def connect(self, communication: DDPCommunication, module: nn.Module) -> DistributedDataParallel:
        """Wrap the module that holds the parameters in torch's DDP, and return the DDP; all ranks call this."""
        # DDP's own broadcast would also send what all have, such as pretrained weights.
        broadcast_initial_model(self.driver, module, ignored=read_ignored_names(module))
        self.use_communication(communication)
        self.model = communication.build(module)
        return self.model

    def use_communication(self, communication: DDPCommunication) -> None:
        """Connect what averages the gradients, and step and count bytes as it says; all ranks call this."""
        communication.connect(self, self._parameters)
        self.every = communication.every
        self._count_bytes = communication.count_bytes

    def release(self) -> None:
        super().release()
        self.state = PlainState(self.x, self.state.local)
        vars(self).pop("model", None)  # a node that trains alone has none

    @property
    def takes_step(self) -> bool:
        """Whether this round steps the optimizer; otherwise it keeps its gradients for a later one."""
        return (self.round + 1) % self.every == 0

    def accumulate(self) -> AbstractContextManager[None]:
        """Return the context of this round's passes through `model`, which communicate only before a step."""
        return nullcontext() if self.takes_step else self.model.no_sync()

    def restore_gradients(self) -> None:
        """Give the parameters the kept gradients, which may come from a checkpoint."""
        self.state.gradients = list(map(match_strides, self.state.gradients, self._parameters))
        for parameter, gradient in zip(self._parameters, self.state.gradients, strict=False):
            parameter.grad = gradient

    def add_kept_gradients(self) -> None:
        """Restore the kept gradients after a backward pass, which lacked them after a load or `model.zero_grad()`."""
        self.state.gradients = [
            kept if parameter.grad is None or parameter.grad is kept else parameter.grad.add_(kept)
            for parameter, kept in zip(self._parameters, self.state.gradients, strict=False)
        ]
        self.restore_gradients()

    def check_kept_gradients(self) -> None:
        """Raise ConfigError if the loop has removed gradients that await their step."""
        for parameter, kept in zip(self._parameters, self.state.gradients, strict=False):
            if parameter.grad is not kept:
                raise ConfigError(
                    f"gradients were cleared while `ddp` with `every` was accumulating {self.every} minibatches; clear "
                    "them only with zero_grad() of the optimizer that decentral.wrap returned"
                )

    @property
    def is_running(self) -> bool:
        return self.request is not None

    def begin(self) -> Computation[Any] | None:
        if self.tracer is not None or self._open_step is not begin_step:
            return super().begin()
        # Skip the coroutine and the driver's round, so that a step costs no more than with torch's DDP alone.
        self.state.local.begin_round(self.round)
        self.request = self._gradient
        return self.request

    def answer(self, result: object) -> Computation[Any] | None:
        """End the round of a `BackwardPass`: step the optimizer, or keep the gradients."""
        assert isinstance(result, BackwardPass)
        if self.takes_step:
            self._prepare_step()
            result.step_optimizer()
        else:
            self.state.gradients = fill_gradients(self._parameters)
        if self._step is not None:
            return self._advance(result)
        self.request = None
        self.end_step(result.loss)
        return None

    def update(self, step_optimizer: Callable[[], None]) -> None:
        """Step the optimizer, in a step that the loop has not skipped."""
        step_optimizer()

    def _prepare_step(self) -> None:
        """Count what the reducer has sent, and turn the sum of the minibatches' gradients into their mean."""
        self.driver.bytes_sent[self.peer.node] += self._count_bytes(self.round + 1) - self._count_bytes(self.round)
        if self.every > 1:
            gradients = [parameter.grad for parameter in self._parameters if parameter.grad is not None]
            torch._foreach_div_(gradients, self.every)
            self.state.gradients = []


def fill_gradients(parameters: Sequence[nn.Parameter]) -> list[Tensor]:
    """Return the gradient of each parameter, after setting missing gradients to zeros."""
    for parameter in parameters:
        if parameter.grad is None:
            parameter.grad = torch.zeros_like(parameter)
    return [parameter.grad for parameter in parameters if parameter.grad is not None]
