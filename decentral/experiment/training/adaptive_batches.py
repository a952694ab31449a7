"""A node's minibatches under `adaptive_batch`: consecutive ones of any order, joined to the size of a controller."""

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
from decentral.interface.optimizer import FlatOptimizer, TorchOptimizerFactory
from decentral.interface.peer import Computation, Gradient, Peer, RepeatedGradient
from decentral.optim.batch_scaling import compute_lr_factor
from decentral.optim.batch_sizes import BatchSizeController, DiveBatch, NormTest
from decentral.runtime.batch_agreement import agree
from decentral.runtime.node import OpenStep


@dataclass(frozen=True)
class BatchPolicy:
    """How the batch sizes of one method change."""

    section: sections.AdaptiveBatch
    lr_rule: str | None = None  # None if the learning rate does not follow

    @property
    def agree_every(self) -> int | None:
        return self.section.agree_every if isinstance(self.section, sections.GrowingBatch) else None

    def find_turn(self, round: int) -> int | None:
        """Return the turn of the topology by which nodes agree before a round; None if they do not."""
        every = self.agree_every
        return round // every - 1 if every and round and round % every == 0 else None

    def find_max_size(self, batch_size: int, samples: int | None) -> int:
        """Return the largest batch of a node with so many samples, which are None for a stream."""
        limit = self.section.max_size if isinstance(self.section, sections.GrowingBatch) else batch_size
        return max(min(limit, samples or limit) // batch_size, 1) * batch_size

    def build_controller(self, batch_size: int, samples: int | None) -> BatchSizeController:
        section = self.section
        limit = self.find_max_size(batch_size, samples)
        if isinstance(section, sections.NormTest):
            return NormTest(batch_size, limit, eta=section.eta, every=section.every)
        if isinstance(section, sections.DiveBatch):
            return DiveBatch(batch_size, limit, samples=section.samples or samples or 0, delta=section.delta)
        return BatchSizeController(batch_size, limit)

    async def imitate_step(self, algorithm: Algorithm, state: State, peer: Peer) -> Tensor:
        """Run a step of a dry run, with the messages of agreement."""
        if (turn := self.find_turn(peer.round)) is not None:
            await agree(algorithm, peer.row(turn), peer.nodes, 0, state.x.device)
        return await begin_step(algorithm, state, peer)


class AdaptiveBatches:
    """Minibatches whose size changes between steps; `taken` counts those that they are joined from.

    Args:
        samples: number of the node's samples; None for a stream.
    """

    def __init__(
        self, parts: Minibatches, policy: BatchPolicy, batch_size: int, samples: int | None, loss: LossFunction
    ) -> None:
        self._parts = parts
        self.policy = policy
        self._samples = samples
        self._loss = loss
        self._controller = policy.build_controller(batch_size, samples)
        # A node with too few samples for the agreed size still passes it on, and takes its learning rate.
        self._agreed = batch_size
        self._drawn = 0  # samples so far
        self._unobserved: tuple[Tensor, Tensor] | None = None

    @property
    def taken(self) -> int:
        return self._parts.taken

    @taken.setter
    def taken(self, count: int) -> None:
        self._parts.taken = count

    @property
    def wanted(self) -> int:
        """The size that the node tells its neighbors."""
        return max(self._controller.wanted, self._agreed)

    @property
    def counts(self) -> tuple[int, int]:
        """The present size, and the number of samples drawn so far."""
        size = self._controller.size
        return min(size, self._samples or size), self._drawn

    @property
    def _multiple(self) -> int:
        return self._controller.size // self._controller.first_size

    def integer_seed(self, purpose: str) -> int:
        return self._parts.integer_seed(purpose)

    def next(self) -> tuple[Tensor, Tensor]:
        parts = [self._parts.next() for _ in range(self._multiple)]
        inputs, targets = parts[0] if len(parts) == 1 else map(torch.cat, zip(*parts, strict=True))
        self._drawn += len(inputs)
        self._unobserved = inputs, targets
        return inputs, targets

    def observe(self, module: nn.Module) -> None:
        """Show the controller the last batch, once, with the module at the point of its gradient."""
        if self._unobserved is not None:
            self._controller.observe(module, self._loss, *self._unobserved)
            self._unobserved = None

    def count_work(self, effect: Computation[Any]) -> int:
        """Return how many gradients of the first size a computation of this step is worth in virtual time."""
        kind = getattr(effect, "kind", type(effect))  # a Byzantine node's gradient names the kind that it stands for
        return self._multiple if kind in (Gradient, RepeatedGradient) else 1

    def resize(self, agreed: Tensor | None) -> None:
        """Set the size of a step, from the result `()` of an agreement if there was one."""
        if agreed is not None:
            self._agreed = min(int(agreed), self.policy.find_max_size(self._controller.first_size, None))
            self._controller.step(self._agreed)
        elif self.policy.agree_every is None:
            self._controller.step()

    def set_learning_rate(self, factory: TorchOptimizerFactory, optimizer: torch.optim.Optimizer, round: int) -> None:
        """Set the scheduled rate of a round times the factor of the size, if the rate follows it."""
        if self.policy.lr_rule is not None:
            size = max(self._controller.size, self._agreed)
            factor = compute_lr_factor(self.policy.lr_rule, size, self._controller.first_size)
            factor *= factory.lr_factor(round) if factory.lr_factor else 1.0
            replace(factory, lr_factor=lambda _: factor).begin_round(optimizer, round)

    async def step(self, open_step: OpenStep, algorithm: Algorithm, state: State, peer: Peer) -> Tensor:
        """Set batch size and learning rate, then run the method's step; this is a step hook of the `Node`."""
        agreed = None
        # Before the method's exchanges, of which neighbors need not have equally many.
        if (turn := self.policy.find_turn(peer.round)) is not None:
            agreed = await agree(algorithm, peer.row(turn), peer.nodes, self.wanted, state.x.device)
        self.resize(agreed)
        if self.policy.lr_rule is not None:
            assert isinstance(state.local, FlatOptimizer)
            self.set_learning_rate(state.local.factory, state.local.optimizer, peer.round)
        return await open_step(algorithm, state, peer)

    def state_dict(self) -> dict[str, Tensor]:
        """Return all that a checkpoint needs beside `taken`."""
        state = self._controller.state_dict() | {"agreed": self._agreed, "drawn": self._drawn}
        return {name: torch.as_tensor(value) for name, value in state.items()}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Load what `state_dict` returned, here or at another node."""
        self._controller.load_state_dict(state)
        self._drawn = int(state["drawn"])
        if self.policy.agree_every is not None:
            self._agreed = int(state["agreed"])
            self._controller.size = min(self._agreed, self._controller.max_size)
