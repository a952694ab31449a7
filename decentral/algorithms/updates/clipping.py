"""Raises the threshold at which a training loop has clipped a node's gradient, after the fact.

DDP clips the mean of all gradients. A node's own is longer, so the same threshold c cuts more of it, and SGD slows
down. A gradient that clipping has divided by r is therefore multiplied by min(r, f), as if the threshold were f c.

A script does not tell c, and may divide its gradients for other reasons, as GradScaler does. But clipped gradients all
have the same norm, the largest so far. Shorter ones show what the loop divides by without clipping. So the first
clipped gradient stays as it is. All of this is computed on the device, for which the host does not wait.
"""

from dataclasses import dataclass
from typing import Self

import torch
from torch import Tensor
from torch.nn.utils import get_total_norm

from decentral.interface.local_problem import ScaledGradient

NORM_TOLERANCE = 1e-3
"""The relative difference within which two norms of float32 count as the same threshold."""


@dataclass(slots=True)
class ClipHistory:
    """What a node has seen of the way in which its training loop scales gradients."""

    largest_norm: Tensor  # () of the scaled gradients: the threshold, if one was clipped
    plain_divisor: Tensor  # () of the last gradient that was shorter

    @classmethod
    def start_on(cls, device: torch.device) -> Self:
        """Return the history before the first gradient."""
        return cls(torch.zeros((), device=device), torch.ones((), device=device))

    @torch.no_grad()
    def loosen_(self, gradient: ScaledGradient, factor: float) -> None:
        """If a gradient was clipped, give it the length that it has under `factor` times the threshold."""
        tolerance = max(NORM_TOLERANCE, *(2 * torch.finfo(part.dtype).eps for part in gradient.parts))
        norm = get_total_norm(gradient.parts).float()
        is_valid = (norm + gradient.divisor).isfinite()
        excess = torch.where(is_valid, norm / self.largest_norm - 1, torch.nan)  # NaN fails all comparisons below
        cut = (gradient.divisor / self.plain_divisor).clamp(1, factor)
        multiplier = torch.where(excess.abs() <= tolerance, cut, 1)
        self.plain_divisor = torch.where(excess < -tolerance, gradient.divisor, self.plain_divisor)
        self.largest_norm = torch.where(excess > tolerance, norm, self.largest_norm)
        for part in gradient.parts:
            part.mul_(multiplier)
