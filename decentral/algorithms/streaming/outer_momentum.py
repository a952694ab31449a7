"""The outer step of both stream mixers: quasi-global Nesterov momentum on a node's progress between two snapshots.

For one fragment, with mu = `outer_momentum` and eta = `outer_lr`:

    s   the snapshot
    a   the anchor: what the node offered last time, plus all changes by averaging since
    w   s - a, the progress by the node's own steps
    b   the velocity

    b+ = mu b + w;   the node offers   a + eta (w + mu b+);   a change d by averaging adds g d / (eta j) to b

On skewed data a node's own b would point at the optimum of its own data, and multiply its drift (Lin et al. 2021,
arXiv:2102.04761). That is why averages move b too. j counts the outer steps since the stream's last change, over which
d has grown. With j = 1 and g = 1 / (1 + mu), members with the same a and b all get the mean of their b+, without a
message for it: the momentum is the group's. Where groups overlap, and on a fixed schedule, g is at most (1 - mu) / mu.
Then all later outer steps together carry a node less than d further, whenever the next average comes. On a few
graphs, such as a star, g must be smaller still (`stability.py`).

With eta = 1 the offer is s + mu (s - c), where c = a - mu b. So the one vector c is stored in place of a and b. In this
form the momentum may also grow, as in Nesterov's own schedule: a fragment's k-th step has min(mu, k / (k + 3)).

A reset of a parameter is no progress (`interface/resets.py`). Its next snapshot has w = 0: the mixer moves a to s.

Each node keeps its own b. With one for each group, a change of members would shift the group's mean, and that shift
would count as progress. The momentum grows since full momentum from the first step costs more in long runs with Adam
than the warm-up does. There is no other remedy for drift: those that `launch.benchmarks.drift_study` compares gain
little or do harm.
"""

from dataclasses import dataclass, field
from typing import Self

import torch
from torch import Tensor

from decentral.algorithms.streaming.stability import compute_share
from decentral.algorithms.streaming.stream_options import StreamMixer
from decentral.compression.fused_pass import FusedPass, Vector


@dataclass(slots=True)
class OuterMomentum:
    """What a node keeps for its outer steps."""

    anchor: Tensor  # (d,) c if eta = 1, otherwise a
    velocity: Tensor | None  # (d,) b; None if eta = 1
    steps: dict[int, int] = field(default_factory=dict)  # the outer steps k of each fragment, by its start in the model
    averaged: dict[tuple[int, int], int] = field(default_factory=dict)  # k at the last change, by stream and start
    rounds: dict[int, int] = field(default_factory=dict)  # local steps before each fragment's last snapshot, by start
    has_grown: bool = False  # whether mu is whole from the first step, since the training goes on from a checkpoint

    @classmethod
    def start_at(cls, anchor: Tensor, options: StreamMixer) -> Self:
        """Return the state of a node that is at rest at `anchor: (d,)`. The state keeps that tensor, not a copy."""
        return cls(anchor, None if options.outer_lr == 1 else torch.zeros_like(anchor))

    def step(self, fused: FusedPass, part: slice, outer_step: Vector, options: StreamMixer) -> Vector:
        """Add a fragment's outer step to a pass, and return what the node offers: the snapshot plus the step.

        Args:
            outer_step: `(n,)`. It holds the snapshot at first, and is overwritten with the step, which the caller must
                add to the model.
        """
        self.steps[part.start] = self.steps.get(part.start, 0) + 1
        anchor = self.anchor[part]
        momentum = self._compute_momentum(part, options)
        offer = fused.create_temporary()
        fused.scale(offer, outer_step)
        fused.add_(outer_step, anchor, -1.0)
        if self.velocity is None:
            fused.scale(outer_step, outer_step, momentum)
            fused.scale(anchor, offer)
        else:
            velocity = self.velocity[part]
            fused.scale(velocity, velocity, momentum)
            fused.add_(velocity, outer_step)
            fused.add_(outer_step, velocity, momentum)
            fused.add_(anchor, outer_step, options.outer_lr)
            fused.scale(outer_step, anchor)
            fused.add_(outer_step, offer, -1.0)
        fused.add_(offer, outer_step)
        return offer

    def stop(self, part: slice) -> None:
        """Zero the velocity of a part of the model. The caller must also set that part of the anchor to the model."""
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
        """Add a stream's change by averaging to the anchor, and a share of it to the momentum, in the pass `fused`.

        Args:
            has_stepped: whether an outer step came before the change; if not, the momentum gets nothing.
            is_shared: whether all nodes are in this one stream, so that g needs no upper limit.

        Returns:
            The share of the change that the anchor has got.
        """
        momentum = self._compute_momentum(part, options)
        steps = self.steps.get(part.start, 0)
        steps_since = max(steps - self.averaged.get((stream, part.start), 0), 1)
        self.averaged[stream, part.start] = steps
        share = 0.0
        if has_stepped and momentum:
            share = options.momentum_damping * compute_share(momentum, is_shared=is_shared) / steps_since  # g / j
        anchor_share = 1 - momentum * share if self.velocity is None else 1.0
        fused.add_(self.anchor[part], change, anchor_share)
        if self.velocity is not None:
            fused.add_(self.velocity[part], change, share / options.outer_lr)
        return anchor_share

    def _compute_momentum(self, part: slice, options: StreamMixer) -> float:
        """Return mu of a fragment's last outer step."""
        steps = self.steps.get(part.start, 0)
        grows = options.grows_momentum and not self.has_grown
        return min(options.outer_momentum, steps / (steps + 3)) if grows else options.outer_momentum
