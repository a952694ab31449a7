"""Base of the mixers that wait for nobody."""

from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar

from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import StalenessLimits
from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.sixteen_bits import describe_rounded, round_vector
from decentral.compression import CompressorSpec, to_section
from decentral.config.options import Internal
from decentral.interface.guarantees import Guarantee
from decentral.interface.peer import Payload


@dataclass(frozen=True, kw_only=True)
class AsynchronousMixer(StalenessLimits, Mixer):
    """A mixer without rounds, whose messages are whole vectors, of 16 bits if `compression` says so."""

    guarantees: ClassVar[Guarantee] = Guarantee.SURVIVAL | Guarantee.ROUNDING

    compression: Internal[CompressorSpec] = "none"

    @cached_property
    def _rounding(self) -> str:
        return str(to_section(self.compression).name)

    def round(self, x: Tensor) -> Tensor:
        """Return `x: (d,)` as it is sent."""
        return round_vector(x, self._rounding)

    def describe_payload(self, x: Tensor) -> Payload:
        """Return a payload with the shape and dtype of a model that is sent."""
        return (describe_rounded(x, self._rounding),)
