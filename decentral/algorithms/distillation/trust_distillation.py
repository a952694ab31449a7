"""Trust-weighted distillation: a node learns from its neighbors' predictions, weighted by their similarity to its own.

With p_i(u) the class probabilities of node i's model for the unlabeled sample u, H their entropy, and j running over i
and the nodes that it receives from:

    every round     x_i+ = x_i - eta (g_i(x_i) + lambda grad mean_u KL(psi_i(u) || p_i(u))),  u in a minibatch
    every tau-th    s_ij = mean_u cos(p_i(u), p_j(u)) / (1 + H(p_i(u)))
                    psi_i = sum_j s_ij p_j / sum_j s_ij

Until the first exchange there are no pseudo-labels psi_i, and nodes train alone. `- eta (...)` represents the step of
the local optimizer.

Reference: Fan, Mendler-Duenner and Jaggi 2023 (arXiv:2305.18497). The equations are those of the authors' code, not
checked against the paper. In that code the graph is complete, and each epoch uses only the first minibatches of the
unlabeled samples.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.distillation.distillation_method import DistillationGradient, DistillationMethod, Predict
from decentral.interface.algorithm import State
from decentral.interface.peer import Peer, first_tensors
from decentral.topology.stochastic_matrices import MatrixKind


@dataclass(slots=True)
class TrustState(State):
    pseudo_labels: Tensor  # (M, ..., classes) psi_i
    similarities: dict[int, Tensor]  # () s_ij by node j; empty before the first exchange


@dataclass(frozen=True, kw_only=True)
class TrustDistillation(DistillationMethod):
    """Neighbors exchange only predictions for unlabeled samples, and learn most from those that agree with them."""

    uses_weights: ClassVar[bool] = False
    mixing: ClassVar[MatrixKind] = "column-stochastic"

    trust: Literal["dynamic", "static", "uniform"] = "dynamic"
    """Whether the trust weights are computed at every exchange, computed once for each neighbor, or equal."""
    strength: Annotated[float, Field(ge=0)] = 0.5
    """lambda: weight of the loss on unlabeled samples, relative to the loss on the node's own samples."""
    warmup: Annotated[int, Field(ge=0)] = 0
    """Additional rounds of local training at the start. The first exchange follows `warmup` + `every` rounds."""

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [*super().label(options, graph), "" if options.trust == "dynamic" else options.trust]

    @property
    def first_teaching_round(self) -> int:
        return self.warmup + self.every + 1

    def init(self, x: Tensor, peer: Peer) -> TrustState:
        return TrustState(x, self.local.bind(x, peer.layout), x.new_zeros(self.shape), {})

    async def step(self, state: TrustState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        if peer.round + 1 >= self.first_teaching_round:
            taught = await DistillationGradient(state.x, state.pseudo_labels, self.batch_size, peer.seed, peer.round)
            gradient.add_(taught.gradient, alpha=self.strength)
        state.local.step(gradient)
        periods, rest = divmod(peer.round + 1 - self.warmup, self.every)
        if periods > 0 and not rest:
            own = (await Predict(state.x, self.shape)).softmax(-1)
            received = await peer.exchange((own,), turn=periods - 1)
            if not own.is_meta:  # a dry run has no values to weigh
                self.update_pseudo_labels(state, own, first_tensors(peer.node, own, received))
        return loss

    def update_pseudo_labels(self, state: TrustState, own: Tensor, predictions: Mapping[int, Tensor]) -> None:
        """Weigh the probabilities `(M, ..., classes)` of some nodes, among which are the node's own."""
        total = state.pseudo_labels.zero_()
        for j, theirs in sorted(predictions.items()):
            if self.trust == "dynamic" or j not in state.similarities:
                state.similarities[j] = own.new_ones(()) if self.trust == "uniform" else compute_similarity(own, theirs)
            total.add_(theirs * state.similarities[j])
        total.div_(total.sum(-1, keepdim=True))


def compute_similarity(own: Tensor, theirs: Tensor) -> Tensor:
    """Return s_ij `()` of probabilities `(M, ..., classes)`; samples of which the node is unsure count less."""
    entropy = -torch.xlogy(own, own).sum(-1)
    return (torch.cosine_similarity(own, theirs, dim=-1) / (1 + entropy)).mean()
