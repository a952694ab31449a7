"""The update rule of `qg-dsgdm`, whose file has the equations.

The model's change in a round is the step plus the change by mixing. The momentum takes in each of the two as it
happens, so that a piece of the model can be stepped and mixed in place.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from decentral.algorithms.rising_rate import Rescaling
from decentral.algorithms.updates.update_rule import GossipState, UpdateRule
from decentral.compression.fused_pass import FusedPass, Vector, begin_pass
from decentral.interface.algorithm import buffer
from decentral.interface.effects import PieceWork
from decentral.interface.optimizer import GradientPart
from decentral.interface.peer import Peer, order_terms
from decentral.primitives.dispatch import runs_on_kernels
from decentral.primitives.warm_up import prepare_sweeps


@dataclass(slots=True)
class MomentumBuffers:
    momentum: Tensor  # (d,) mhat
    start: Tensor  # (d,) scratch: x before it is mixed; may be empty between rounds
    lr: float = 0.0  # eta of the last round; 0 before the first


class _StepFactors(NamedTuple):
    """The step is `-lr (gradient g + momentum mhat)`."""

    gradient: float
    momentum: float
    lr: float


@dataclass(frozen=True, kw_only=True)
class MomentumRule(Rescaling, UpdateRule):
    """Momentum of the model's whole change; an optimizer's own `momentum` and `nesterov` replace the options."""

    replaces_optimizer: ClassVar[bool] = True
    observes_mixing: ClassVar[bool] = True
    reads_gradient: ClassVar[bool] = False

    momentum: float
    mu: float
    nesterov: bool

    def init(self, x: Tensor, peer: Peer) -> MomentumBuffers:  # noqa: ARG002
        prepare_sweeps(x)
        return MomentumBuffers(buffer(x), x.new_empty(0))

    def follow_jump(self, state: GossipState) -> None:
        state.rule.momentum.zero_()

    def update_(self, state: GossipState, gradient: Tensor, peer: Peer, mixes: bool) -> None:  # noqa: ARG002
        own = state.rule
        self.follow_rate_(own, state.local.lr, own.momentum)
        own.start = state.local.decay_(gradient).contiguous()
        fused = begin_pass(state.x, torch.get_num_threads())
        self._step_(fused, state, GradientPart(0, own.start, 0.0), self._read_factors(state))
        fused.scale(own.start, state.x)
        fused.run()

    def observe(self, state: GossipState, peer: Peer, mixes: bool) -> None:  # noqa: ARG002
        own = state.rule
        fused = begin_pass(state.x, torch.get_num_threads())
        self._observe_(fused, state.x, own.momentum, own.start, own.lr)
        fused.run()
        own.start = state.x.new_empty(0)  # the gradient's memory is only lent for a round

    def split_update(self, state: GossipState, gradient: Tensor) -> PieceWork:
        own = state.rule
        self.follow_rate_(own, state.local.lr, own.momentum)
        gradients = state.local.split_gradient(gradient)
        factors = self._read_factors(state)

        def step(part: slice) -> None:
            for piece in _cut_parts(gradients, part):
                fused = begin_pass(piece.values, torch.get_num_threads())
                self._step_(fused, state, piece, factors)
                fused.run()

        def mix_and_observe(part: slice, weights: Mapping[int, float], pieces: Mapping[int, Tensor]) -> None:
            x = state.x[part]
            fused = begin_pass(x, torch.get_num_threads())
            start = fused.create_temporary()
            fused.scale(start, x)
            _take_mean(fused, weights, pieces, out=x)
            self._observe_(fused, x, own.momentum[part], start, own.lr)
            fused.run()

        return PieceWork(step, mix_and_observe)

    def _read_factors(self, state: GossipState) -> _StepFactors:
        beta, is_nesterov = read_sgd_options(state.local.settings).values() or (self.momentum, self.nesterov)
        if is_nesterov:  # g + beta (beta mhat + g)
            return _StepFactors(1 + beta, beta * beta, state.local.lr)
        return _StepFactors(1.0, beta, state.local.lr)

    def _step_(self, fused: FusedPass, state: GossipState, gradient: GradientPart, factors: _StepFactors) -> None:
        """Step the coordinates for which `gradient` has values, and average the step into their momentum."""
        part = slice(gradient.start, gradient.start + len(gradient.values))
        x = state.x[part]
        momentum = state.rule.momentum[part]
        direction = fused.create_temporary()
        fused.scale(direction, gradient.values, factors.gradient)
        if gradient.weight_decay:
            fused.add_(direction, x, factors.gradient * gradient.weight_decay)
        fused.add_(direction, momentum, factors.momentum)
        fused.add_(x, direction, -factors.lr)
        fused.scale(momentum, momentum, self.mu)
        fused.add_(momentum, direction, (1 - self.mu) * factors.lr / state.rule.lr)

    def _observe_(self, fused: FusedPass, x: Tensor, momentum: Tensor, start: Vector, lr: float) -> None:
        """Add the way from `start: (n,)`, which is overwritten, to x to the momentum."""
        fused.add_(start, x, -1.0)
        fused.add_(momentum, start, (1 - self.mu) / lr)


def _cut_parts(parts: list[GradientPart], piece: slice) -> Iterator[GradientPart]:
    """Yield what lies within a piece of the vector, of ascending parts that cover the vector."""
    first = bisect_right(parts, piece.start, key=attrgetter("start")) - 1
    for start, values, weight_decay in parts[first:]:
        if start >= piece.stop:
            return
        skipped = max(piece.start - start, 0)
        yield GradientPart(start + skipped, values[skipped : piece.stop - start], weight_decay)


def _take_mean(fused: FusedPass, weights: Mapping[int, float], vectors: Mapping[int, Tensor], out: Tensor) -> None:
    """Add to a pass the operations of `weighted_sum`, with the same roundings, for weights that sum to 1."""
    nodes, factors = order_terms(*weights.items())
    first = vectors[nodes[0]]
    # A GPU would need another kernel for each number of neighbors. With more than a ring's, each gets its own pass.
    is_divided = len(nodes) > 3 and runs_on_kernels(out)
    total = torch.zeros_like(out) if is_divided else fused.create_temporary()
    term = fused.create_temporary()
    for node, factor in zip(nodes[1:], factors[1:], strict=True):
        if is_divided:
            own_pass = begin_pass(out)
            _add_term_(own_pass, total, own_pass.create_temporary(), first, vectors[node], factor)
            own_pass.run()
        else:
            _add_term_(fused, total, term, first, vectors[node], factor)
    fused.scale(out, first)
    fused.add_(out, total, -1.0)


def _add_term_(fused: FusedPass, total: Vector, term: Vector, first: Tensor, other: Tensor, factor: float) -> None:
    """Add to a pass `total += factor * (first - other)`, which overwrites `term`."""
    fused.scale(term, first)
    fused.add_(term, other, -1.0)
    fused.scale(term, term, factor)
    fused.add_(total, term)


def read_sgd_options(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that a parameter group of SGD sets; none if it has no momentum."""
    return {"momentum": group["momentum"], "nesterov": group["nesterov"]} if group.get("momentum") else {}
