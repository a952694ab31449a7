"""FedDF: local steps; then nodes with the same model average it, and distill the ensemble of all nodes into it.

With z(x, u) the logits of a model for the unlabeled sample u, T the temperature, n_j the training samples of node j,
and G the nodes that have the same model as node i:

    every round     x_i+ = x_i - eta g_i(x_i)
    every tau-th    q(u) = softmax(mean_j z(x_j, u) / T),  over all nodes
                    y = sum_{j in G} n_j x_j / sum_{j in G} n_j
                    x_i+ = y after K steps of a new Adam on mean_u KL(q(u) || softmax(z(y, u) / T))

Adam's learning rate decays to 0 on a cosine schedule, and its gradients are clipped to norm 5. There is no server: both
means are all-reduces, and all nodes of G take the same K steps.

Reference: Lin, Kong, Stich and Jaggi 2020 (arXiv:2006.07242). The equations are those of the authors' code, not checked
against the paper. That code samples nodes, and stops early based on labeled validation samples. Here all nodes take
part, and the K steps are undone unless they lower the divergence over all unlabeled samples.
"""

from dataclasses import dataclass
from math import cos, pi
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.centralized.fedavg import FedAvgState
from decentral.algorithms.distillation.distillation_method import (
    DistillationGradient,
    DistillationMethod,
    Predict,
    compute_divergence,
)
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import Peer
from decentral.primitives.weighted_sum import discard_rounding

MAX_GRADIENT_NORM = 5.0


@dataclass(frozen=True, kw_only=True)
class FedDF(DistillationMethod):
    """Centralized: FedAvg among nodes with the same model, which then learns the mean prediction of all nodes."""

    centralized: ClassVar[bool] = True
    weighs_samples: ClassVar[bool] = True
    has_averaged_model: ClassVar[bool] = True

    steps: Annotated[int, Field(ge=0)] = 50
    """K: number of Adam steps on unlabeled samples after each average. 0 gives FedAvg among nodes with the same
    model."""
    lr: Annotated[float, Field(gt=0)] = 1e-3
    """Initial learning rate of the distillation steps."""
    temperature: Annotated[float, Field(gt=0)] = 1.0
    """T: temperature, which divides the logits of the teachers and the student."""
    ensemble: Literal["logits", "probabilities"] = "logits"
    """What is averaged over the nodes."""

    def init(self, x: Tensor, peer: Peer) -> FedAvgState:
        return FedAvgState(x=x, local=self.local.bind(x, peer.layout), anchor=x.clone())

    async def step(self, state: FedAvgState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        if (peer.round + 1) % self.every:
            return loss
        targets = await self._ask_ensemble(state.x, peer) if self.steps else None
        await self._average_in_group(state.x, state.anchor, peer)
        if targets is not None:
            await self._distill(state.x, targets, peer)
        state.anchor.copy_(state.x)
        return loss

    async def _predict(self, x: Tensor) -> Tensor:
        return await Predict(x, self.shape) / self.temperature

    async def _ask_ensemble(self, x: Tensor, peer: Peer) -> Tensor:
        """Return the probabilities q `(M, ..., classes)`."""
        logits = await self._predict(x)
        if self.ensemble == "logits":
            return (await peer.all_reduce(logits.flatten())).view(self.shape).softmax(-1)
        return (await peer.all_reduce(logits.softmax(-1).flatten())).view(self.shape).clone()

    async def _average_in_group(self, x: Tensor, anchor: Tensor, peer: Peer) -> None:
        group = next(group for group in self.groups if peer.node in group)
        if len(group) > 1:
            weighted = torch.cat([x, x.new_ones(1)]).mul_(peer.samples)
            mean = await peer.all_reduce(weighted, group if len(group) < peer.nodes else None)
            discard_rounding(mean[:-1] / mean[-1], anchor, 2 * len(group), out=x)

    async def _distill(self, x: Tensor, targets: Tensor, peer: Peer) -> None:
        student, first = x.clone(), peer.round // self.every * self.steps
        factory = TorchOptimizerFactory(torch.optim.Adam, {"lr": self.lr}, lambda k: (1 + cos(pi * k / self.steps)) / 2)
        adam = factory.bind(student, peer.layout)
        for k in range(self.steps):
            _, gradient = await DistillationGradient(
                student, targets, self.batch_size, peer.seed, first + k, self.temperature
            )
            if not x.is_meta:  # a dry run has no values to clip
                adam.begin_round(k)
                adam.step(gradient.div_((peer.compute_norm(gradient) / MAX_GRADIENT_NORM).clamp_(min=1)))
        after, before = await self._predict(student), await self._predict(x)
        # Adam takes whole steps even on rounding errors, and so would spoil a student that has nothing to learn.
        if not x.is_meta and compute_divergence(targets, after) < compute_divergence(targets, before):
            x.copy_(student)
