"""Quasi-global Nesterov momentum on a node's way between two snapshots of a fragment.

With s the snapshot, a what the node offered last time plus all changes by averaging since, and w = s - a:

    b+ = mu b + w;   the node offers   a + eta (w + mu b+);   a change d by averaging adds g d / (eta j) to b

On skewed data a node's own b would point at the optimum of its own data, and multiply its drift (Lin et al. 2021,
arXiv:2102.04761). j counts the outer steps since the stream's last change, over which d has grown. With j = 1 and
g = 1 / (1 + mu), members with the same a and b all get the mean of their b+, without a message for it. But g is at most
(1 - mu) / mu, so that all later outer steps together carry a node less than d further, whenever the next average comes.

With eta = 1 the offer is s + mu (s - c), where c = a - mu b. So one vector does. In this form the momentum may also
grow, as in Nesterov's own schedule: a fragment's k-th step has min(mu, k / (k + 3)).
"""

from dataclasses import dataclass, field
from typing import Any, Self

import torch
from torch import Tensor

from decentral.algorithms.mixers.streams.stream_options import StreamMixer
from decentral.compiled import jit
from decentral.interface.fused import is_fusible


@dataclass(slots=True)
class OuterMomentum:
    """What a node keeps for its outer steps."""

    anchor: Tensor  # (d,) c; or a, if there is a velocity
    velocity: Tensor | None  # (d,) b, unless eta = 1
    steps: dict[int, int] = field(default_factory=dict)  # k, by the fragment's start
    averaged: dict[tuple[int, int], int] = field(default_factory=dict)  # k at the last change, by stream and start

    @classmethod
    def start_at(cls, x: Tensor, options: StreamMixer) -> Self | None:
        """Return the state of a node at rest at `x: (d,)`; None if the outer step changes nothing."""
        if options.outer_lr == 1:
            return cls(x.clone(), None) if options.outer_momentum else None
        return cls(x.clone(), torch.zeros_like(x))

    def step(self, part: slice, values: Tensor, options: StreamMixer, offer: Tensor, leap: Tensor) -> None:
        """Take the outer step of a fragment.

        Args:
            values: `(n,)`, s. Each number is read once, so another thread may write meanwhile.
            offer: `(n,)`, gets s plus the step; may be `values`.
            leap: `(n,)`, gets the step, which must be added to the model.
        """
        self.steps[part.start] = self.steps.get(part.start, 0) + 1
        anchor, momentum = self.anchor[part], self._compute_momentum(part, options)
        if self.velocity is not None:
            way = torch.sub(offer.copy_(values), anchor, out=leap)
            velocity = self.velocity[part].mul_(momentum).add_(way)
            anchor.add_(way.add_(velocity, alpha=momentum), alpha=options.outer_lr)
            offer.add_(torch.sub(anchor, offer, out=leap))
        elif is_fusible(vectors := (values, anchor, offer, leap)) and values is not offer:
            arrays = [vector.numpy() for vector in vectors]
            _step_in_one_pass(arrays[0], arrays[1], arrays[2], arrays[3], arrays[0].dtype.type(momentum))
        else:
            torch.sub(offer.copy_(values), anchor, out=leap).mul_(momentum)
            anchor.copy_(offer)
            offer.add_(leap)

    def rest_at(self, part: slice, values: Tensor) -> None:
        """Forget the way of a fragment, which now has these values."""
        self.anchor[part].copy_(values)
        if self.velocity is not None:
            self.velocity[part].zero_()

    def follow(self, stream: int, part: slice, change: Tensor, options: StreamMixer, *, has_stepped: bool) -> None:
        """Take note of a stream's change `(n,)`; without an outer step before, it leaves the momentum alone."""
        momentum, steps = self._compute_momentum(part, options), self.steps.get(part.start, 0)
        since = max(steps - self.averaged.get((stream, part.start), 0), 1)
        self.averaged[stream, part.start] = steps
        share = min(1 / (1 + momentum), (1 - momentum) / momentum) / since if has_stepped and momentum else 0.0
        if self.velocity is None:
            self.anchor[part].add_(change, alpha=1 - momentum * share)
        else:
            self.anchor[part].add_(change)
            self.velocity[part].add_(change, alpha=share / options.outer_lr)

    def _compute_momentum(self, part: slice, options: StreamMixer) -> float:
        """Return mu of a fragment's last outer step."""
        steps = self.steps.get(part.start, 0)
        return min(options.outer_momentum, steps / (steps + 3)) if options.grows_momentum else options.outer_momentum


@jit
def _step_in_one_pass(values: Any, anchor: Any, offer: Any, leap: Any, momentum: Any) -> None:
    for i in range(values.size):
        value = values[i]
        step = (value - anchor[i]) * momentum
        anchor[i], offer[i], leap[i] = value, value + step, step
