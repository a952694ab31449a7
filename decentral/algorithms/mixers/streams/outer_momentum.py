"""Quasi-global Nesterov momentum on a node's way between two snapshots of a fragment.

With s the snapshot, a what the node offered last time plus all changes by averaging since, and w = s - a:

    b+ = mu b + w;   the node offers   a + eta (w + mu b+);   a change d by averaging adds g d / (eta j) to b

On skewed data a node's own b would point at the optimum of its own data, and multiply its drift (Lin et al. 2021,
arXiv:2102.04761). j counts the outer steps since the stream's last change, over which d has grown. With j = 1 and
g = 1 / (1 + mu), members with the same a and b all get the mean of their b+, without a message for it: the momentum is
the group's. Where groups overlap, and on a fixed schedule, g is at most (1 - mu) / mu. Then all later outer steps
together carry a node less than d further, whenever the next average comes.

With eta = 1 the offer is s + mu (s - c), where c = a - mu b. So one vector does. In this form the momentum may also
grow, as in Nesterov's own schedule: a fragment's k-th step has min(mu, k / (k + 3)).
"""

from dataclasses import dataclass, field
from typing import Self

import torch
from torch import Tensor

from decentral.algorithms.mixers.streams.stream_options import StreamMixer
from decentral.compression.fusion.fused_pass import FusedPass, Vector


@dataclass(slots=True)
class OuterMomentum:
    """What a node keeps for its outer steps."""

    anchor: Tensor  # (d,) c; or a, if there is a velocity
    velocity: Tensor | None  # (d,) b, unless eta = 1
    steps: dict[int, int] = field(default_factory=dict)  # k, by the fragment's start
    averaged: dict[tuple[int, int], int] = field(default_factory=dict)  # k at the last change, by stream and start

    @classmethod
    def start_at(cls, anchor: Tensor, options: StreamMixer) -> Self:
        """Return the state of a node that is at rest at `anchor: (d,)`, which becomes a part of it."""
        return cls(anchor, None if options.outer_lr == 1 else torch.zeros_like(anchor))

    def step(self, fused: FusedPass, part: slice, leap: Tensor, options: StreamMixer) -> Vector:
        """Take the outer step of a fragment, and return what the node offers: s plus the step.

        Args:
            leap: `(n,)`, has s, and gets the step, which must be added to the model.
        """
        self.steps[part.start] = self.steps.get(part.start, 0) + 1
        anchor = self.anchor[part]
        momentum = self._compute_momentum(part, options)
        offer = fused.create_temporary()
        fused.scale(offer, leap)
        fused.add_(leap, anchor, -1.0)
        if self.velocity is None:
            fused.scale(leap, leap, momentum)
            fused.scale(anchor, offer)
        else:
            velocity = self.velocity[part]
            fused.scale(velocity, velocity, momentum)
            fused.add_(velocity, leap)
            fused.add_(leap, velocity, momentum)
            fused.add_(anchor, leap, options.outer_lr)
            fused.scale(leap, anchor)
            fused.add_(leap, offer, -1.0)
        fused.add_(offer, leap)
        return offer

    def stop(self, part: slice) -> None:
        """Forget the way of a fragment; its anchor must be set to the model."""
        if self.velocity is not None:
            self.velocity[part].zero_()

    def follow(
        self,
        fused: FusedPass,
        stream: int,
        part: slice,
        change: Vector,
        options: StreamMixer,
        *,
        has_stepped: bool,
        is_shared: bool = False,
    ) -> float:
        """Add a stream's change to the anchor, and a share of it to the momentum.

        Args:
            has_stepped: whether an outer step came before the change; if not, the momentum gets nothing.
            is_shared: whether the momentum is that of one group of all nodes.

        Returns:
            The share of the change that the anchor has got.
        """
        momentum = self._compute_momentum(part, options)
        steps = self.steps.get(part.start, 0)
        since = max(steps - self.averaged.get((stream, part.start), 0), 1)
        self.averaged[stream, part.start] = steps
        share = 0.0
        if has_stepped and momentum:
            most = 1.0 if is_shared else (1 - momentum) / momentum
            share = min(1 / (1 + momentum), most) / since
        anchor_share = 1 - momentum * share if self.velocity is None else 1.0
        fused.add_(self.anchor[part], change, anchor_share)
        if self.velocity is not None:
            fused.add_(self.velocity[part], change, share / options.outer_lr)
        return anchor_share

    def _compute_momentum(self, part: slice, options: StreamMixer) -> float:
        """Return mu of a fragment's last outer step."""
        steps = self.steps.get(part.start, 0)
        return min(options.outer_momentum, steps / (steps + 3)) if options.grows_momentum else options.outer_momentum
