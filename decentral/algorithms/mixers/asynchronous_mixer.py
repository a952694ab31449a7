"""Base of the mixers that wait for nobody."""

from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar

import torch
from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import StalenessLimits
from decentral.algorithms.centralized.averaging_method import DTYPES
from decentral.algorithms.mixers.mixer import Mixer
from decentral.compression import CompressorSpec, to_section
from decentral.config.options import Internal
from decentral.interface.guarantees import Guarantee


@dataclass(frozen=True, kw_only=True)
class AsynchronousMixer(StalenessLimits, Mixer):
    """A mixer without rounds, whose messages are whole vectors, of 16 bits if `compression` says so."""

    guarantees: ClassVar[Guarantee] = Guarantee.SURVIVAL | Guarantee.ROUNDING

    compression: Internal[CompressorSpec] = "none"

    @cached_property
    def _dtype(self) -> torch.dtype | None:
        return DTYPES.get(to_section(self.compression).name)

    def round(self, x: Tensor) -> Tensor:
        """Return `x: (d,)` as it is sent: itself, or its rounding C(x)."""
        return x.to(self._dtype or x.dtype)

    def widen(self, sent: Tensor, x: Tensor) -> Tensor:
        """Return a neighbor's model C(x_j) + x - C(x), which is x to the bit where both models are equal."""
        return sent if sent.dtype == x.dtype else (x - self.round(x)).add_(sent)
