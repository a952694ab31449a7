"""Minibatches whose size changes during a run, for the experiment key `adaptive_batch`.

A batch is made by joining consecutive minibatches of the configured `batch_size`, so it works with any data order. A
controller of `optim/batch_sizes.py` chooses the size. With `agree_every`, neighbors regularly exchange the sizes that
they want and take the largest; this exchange is called an agreement.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from decentral.config import batch_sizes as sections
from decentral.data.minibatches import Minibatches
from decentral.interface.absence import begin_step
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.local_problem import LossFunction
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import Computation, Gradient, Peer, RepeatedGradient
from decentral.optim.batch_scaling import compute_lr_factor
from decentral.optim.batch_sizes import BatchSizeController, DiveBatch, NormTest
from decentral.runtime.batch_agreement import agree
from decentral.runtime.node import OpenStep


@dataclass(frozen=True)
class BatchPolicy:
    """The settings by which one method's batch sizes change; all nodes share them."""

    section: sections.AdaptiveBatch
    lr_rule: str | None = None  # how the learning rate scales with the batch size; None if it does not

    @property
    def agree_every(self) -> int | None:
        """The number of rounds between two agreements; None if nodes do not agree on a size."""
        return self.section.agree_every if isinstance(self.section, sections.GrowingBatch) else None

    def find_turn(self, round: int) -> int | None:
        """Return the turn of the topology for the agreement before a round; None if no agreement is due."""
        every = self.agree_every
        if not every or round == 0 or round % every != 0:
            return None
        return round // every - 1

    def find_max_size(self, batch_size: int, samples: int | None) -> int:
        """Return a node's largest batch size, a multiple of `batch_size`; `samples` is None for streamed data."""
        limit = self.section.max_size if isinstance(self.section, sections.GrowingBatch) else batch_size
        return max(min(limit, samples or limit) // batch_size, 1) * batch_size

    def build_controller(self, batch_size: int, samples: int | None) -> BatchSizeController:
        """Build the controller of a node that has `samples` samples and starts at `batch_size`."""
        section = self.section
        limit = self.find_max_size(batch_size, samples)
        if isinstance(section, sections.NormTest):
            return NormTest(batch_size, limit, eta=section.eta, every=section.every)
        if isinstance(section, sections.DiveBatch):
            return DiveBatch(batch_size, limit, samples=section.samples or samples or 0, delta=section.delta)
        return BatchSizeController(batch_size, limit)

    async def imitate_step(self, algorithm: Algorithm, state: State, peer: Peer) -> Tensor:
        """Run a step for a dry run of the method, including the messages of an agreement if one is due."""
        if (turn := self.find_turn(peer.round)) is not None:
            await agree(algorithm, peer.row(turn), peer.nodes, 0, state.x.device)
        return await begin_step(algorithm, state, peer)


class AdaptiveBatches:
    """One node's minibatches, whose size may change between steps.

    Args:
        parts: the minibatches of size `batch_size` that are joined into larger batches.
        batch_size: the size at the start of the run.
        samples: number of the node's samples; None for streamed data.
    """

    def __init__(
        self, parts: Minibatches, policy: BatchPolicy, batch_size: int, samples: int | None, loss: LossFunction
    ) -> None:
        self._parts = parts
        self.policy = policy
        self._samples = samples
        self._loss = loss
        self._controller = policy.build_controller(batch_size, samples)
        # A node with too few samples for the agreed size still passes that size on, and scales its learning rate by it.
        self._agreed = batch_size
        self._drawn = 0  # samples so far
        self._unobserved: tuple[Tensor, Tensor] | None = None  # the last batch, until `observe` has used it

    @property
    def taken(self) -> int:
        """The number of minibatches drawn from `parts` so far."""
        return self._parts.taken

    @taken.setter
    def taken(self, count: int) -> None:
        self._parts.taken = count

    @property
    def wanted(self) -> int:
        """The batch size that the node proposes to its neighbors in an agreement."""
        return max(self._controller.wanted, self._agreed)

    @property
    def counts(self) -> tuple[int, int]:
        """The current batch size, and the number of samples drawn so far."""
        size = self._controller.size
        return min(size, self._samples or size), self._drawn

    @property
    def _parts_per_batch(self) -> int:
        return self._controller.size // self._controller.first_size

    def integer_seed(self, purpose: str) -> int:
        return self._parts.integer_seed(purpose)

    def next(self) -> tuple[Tensor, Tensor]:
        """Draw the inputs and targets of the next batch, at the current size."""
        parts = [self._parts.next() for _ in range(self._parts_per_batch)]
        inputs, targets = parts[0] if len(parts) == 1 else map(torch.cat, zip(*parts, strict=True))
        self._drawn += len(inputs)
        self._unobserved = inputs, targets
        return inputs, targets

    def observe(self, module: nn.Module) -> None:
        """Let the controller measure the last batch, unless it has done so already.

        Call this while `module` holds the parameters at which the batch's gradient is computed.
        """
        if self._unobserved is not None:
            self._controller.observe(module, self._loss, *self._unobserved)
            self._unobserved = None

    def count_work(self, effect: Computation[Any]) -> int:
        """Return the cost of a computation in virtual time, counted in gradients of the initial batch size."""
        kind = getattr(effect, "kind", type(effect))  # a Byzantine node's gradient names the kind that it stands for
        return self._parts_per_batch if kind in (Gradient, RepeatedGradient) else 1

    def resize(self, agreed: Tensor | None) -> None:
        """Set the batch size of the next step; `agreed` is the result `()` of an agreement, or None without one."""
        if agreed is not None:
            self._agreed = min(int(agreed), self.policy.find_max_size(self._controller.first_size, None))
            self._controller.step(self._agreed)
        elif self.policy.agree_every is None:
            self._controller.step()

    def set_learning_rate(self, factory: TorchOptimizerFactory, optimizer: torch.optim.Optimizer, round: int) -> None:
        """Set the learning rate to the round's scheduled rate, scaled for the batch size; needs an `lr_rule` to act."""
        if self.policy.lr_rule is not None:
            size = max(self._controller.size, self._agreed)
            factor = compute_lr_factor(self.policy.lr_rule, size, self._controller.first_size)
            factor *= factory.lr_factor(round) if factory.lr_factor else 1.0
            replace(factory, lr_factor=lambda _: factor).begin_round(optimizer, round)

    async def step(self, open_step: OpenStep, algorithm: Algorithm, state: State, peer: Peer) -> Tensor:
        """Set batch size and learning rate, then run the method's step; this is a step hook of the `Node`."""
        agreed = None
        # The agreement comes first, because neighbors may make different numbers of exchanges in the method's step.
        if (turn := self.policy.find_turn(peer.round)) is not None:
            agreed = await agree(algorithm, peer.row(turn), peer.nodes, self.wanted, state.x.device)
        self.resize(agreed)
        if self.policy.lr_rule is not None:
            local: Any = state.local  # a `FlatOptimizer` or a `ModuleOptimizer`
            self.set_learning_rate(local.factory, local.optimizer, peer.round)
        return await open_step(algorithm, state, peer)

    def state_dict(self) -> dict[str, Tensor]:
        """Return the state for a checkpoint, except `taken`, which is saved separately."""
        state = self._controller.state_dict() | {"agreed": self._agreed, "drawn": self._drawn}
        return {name: torch.as_tensor(value, device="cpu") for name, value in state.items()}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Load a result of `state_dict`, which may come from another node."""
        self._controller.load_state_dict(state)
        self._drawn = int(state["drawn"])
        if self.policy.agree_every is not None:
            self._agreed = int(state["agreed"])
            self._controller.size = min(self._agreed, self._controller.max_size)
