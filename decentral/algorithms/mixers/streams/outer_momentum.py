"""Nesterov's momentum on a node's own way between two snapshots of a fragment.

With s the snapshot, a what the node offered last time plus all changes by averaging since, and w = s - a:

    b+ = mu b + w;   the node offers   a + eta (w + mu b+)

With eta = 1 that is s + mu (s - c), where c = a - mu b is the last snapshot plus those changes. So one vector does.
In this form the momentum may also grow, as in Nesterov's own schedule: a fragment's k-th step has min(mu, k / (k + 3)).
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
        anchor, momentum = self.anchor[part], options.outer_momentum
        self.steps[part.start] = steps = self.steps.get(part.start, 0) + 1
        if self.velocity is not None:
            way = torch.sub(offer.copy_(values), anchor, out=leap)
            velocity = self.velocity[part].mul_(momentum).add_(way)
            anchor.add_(way.add_(velocity, alpha=momentum), alpha=options.outer_lr)
            offer.add_(torch.sub(anchor, offer, out=leap))
            return
        momentum = min(momentum, steps / (steps + 3)) if options.grows_momentum else momentum
        if is_fusible(vectors := (values, anchor, offer, leap)) and values is not offer:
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

    def follow(self, part: slice, change: Tensor) -> None:
        """Take note of a change by averaging, which is no part of the node's own way."""
        self.anchor[part].add_(change)


@jit
def _step_in_one_pass(values: Any, anchor: Any, offer: Any, leap: Any, momentum: Any) -> None:
    for i in range(values.size):
        value = values[i]
        step = (value - anchor[i]) * momentum
        anchor[i], offer[i], leap[i] = value, value + step, step
