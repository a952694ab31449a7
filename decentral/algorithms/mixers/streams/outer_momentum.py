"""Nesterov's momentum on a node's own way between two snapshots of a fragment.

With s the snapshot, a what the node offered last time plus all changes by averaging since, and w = s - a:

    b+ = mu b + w;   the node offers   a + eta (w + mu b+)

With eta = 1 that is s + mu (s - c), where c = a - mu b is the last snapshot plus those changes. So one vector does.
"""

from dataclasses import dataclass
from typing import Self

import torch
from torch import Tensor

from decentral.algorithms.mixers.streams.allocation import allocate


@dataclass(slots=True)
class OuterMomentum:
    """What a node keeps for its outer steps."""

    anchor: Tensor  # (d,) c; or a, if there is a velocity
    velocity: Tensor | None  # (d,) b, unless eta = 1

    @classmethod
    def start_at(cls, x: Tensor, momentum: float, rate: float) -> Self | None:
        """Return the state of a node at rest at `x: (d,)`; None if the outer step changes nothing."""
        if rate == 1:
            return cls(x.clone(), None) if momentum else None
        return cls(x.clone(), torch.zeros_like(x))

    def leap(self, part: slice, snapshot: Tensor, momentum: float, rate: float) -> Tensor:
        """Take the outer step of a fragment; return what it adds to the `snapshot`, and must be added to the model."""
        anchor = self.anchor[part]
        way = torch.sub(snapshot, anchor, out=allocate(len(anchor), snapshot.dtype, anchor.device))
        if self.velocity is None:
            anchor.copy_(snapshot)
            return way.mul_(momentum)
        velocity = self.velocity[part].mul_(momentum).add_(way)
        anchor.add_(way.add_(velocity, alpha=momentum), alpha=rate)
        return torch.sub(anchor, snapshot, out=way)

    def rest_at(self, part: slice, values: Tensor) -> None:
        """Forget the way of a fragment, which now has these values."""
        self.anchor[part].copy_(values)
        if self.velocity is not None:
            self.velocity[part].zero_()

    def follow(self, part: slice, change: Tensor) -> None:
        """Take note of a change by averaging, which is no part of the node's own way."""
        self.anchor[part].add_(change)
