"""The options by which a user gives a method another mixer, or another timing."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Annotated, Any, ClassVar

from pydantic import Field, TypeAdapter

from decentral.algorithms.gossip.gossip import Gossip, OrderAfterGradient
from decentral.algorithms.gossip.overlap import OverlapSteps
from decentral.algorithms.mixers.mixer import ConsensusStep, Mixer
from decentral.algorithms.mixers.own import build_own_mixer
from decentral.algorithms.sixteen_bits import DTYPES
from decentral.compression import CompressorSpec, to_section
from decentral.config import algorithms as config
from decentral.config.options import InFile
from decentral.config.section import OwnCode, Section
from decentral.errors import ConfigError
from decentral.interface.guarantees import Part

_SECTIONS: TypeAdapter[Any] = TypeAdapter(config.Mixer)


@dataclass(frozen=True, kw_only=True)
class GossipWithAnyMixer(Gossip):
    """A preset whose update rule works with each mixer of `registry.MIXERS`, and with a user's own."""

    beyond_paper: ClassVar[tuple[str, ...]] = ("mixer", "compression")

    mixer: Annotated[str | Mapping[str, Any] | Section | type | None, InFile(config.Mixer | None)] = None
    """Gossip operator, or `module:Class` for your own. The default is `exact` without compression, `rounded` for
    bf16 and fp16, and `public-copies` for any other compression."""
    compression: CompressorSpec = "none"
    """Compression of the messages: bf16 or fp16, which halve the bytes, or any contractive compressor."""
    consensus_step: ConsensusStep | None = None
    """gamma: step size toward the neighbors' public copies. By default it is found by a search, as in `choco`."""

    def __post_init__(self) -> None:
        super().__post_init__()
        step = getattr(self.parts[1], "consensus_step", None)
        if step is not None:
            object.__setattr__(self, "consensus_step", step)
        elif self.consensus_step is not None and type(self).consensus_step is None:  # not a subclass's own option
            raise ConfigError(
                f"found consensus_step: {self.consensus_step}, which only public copies have; omit it, or give a "
                "compression such as sign"
            )

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [*super().label(options, graph), options.mixer.name if options.mixer else ""]

    @classmethod
    def list_additions(cls, options: Any) -> list[str]:
        return [added for added in super().list_additions(options) if added != "mixer=exact"]

    def to_part(self, name: str) -> Part:
        exact = partial(replace, self, mixer=None, compression="none", consensus_step=type(self).consensus_step)
        return replace(super().to_part(name), if_exact=lambda: Gossip.to_part(exact(), name).guarantees)

    def choose_mixer(self, compression: str) -> str:
        """Return the name of the mixer for a compressor's name, if the user gives none."""
        if compression == "none":
            return "exact"
        return "rounded" if compression in DTYPES else "public-copies"

    def build_mixer(self) -> Mixer:
        given: Any = self.mixer or self.choose_mixer(to_section(self.compression).name)
        section: Any = given if isinstance(given, Section) else _SECTIONS.validate_python(given)
        if isinstance(section, OwnCode):
            return build_own_mixer(section)
        mixer: Mixer = self.build_part(section.method, consensus_step=self.consensus_step or "auto", **dict(section))
        return mixer


@dataclass(frozen=True, kw_only=True)
class GossipWithAnyTiming(GossipWithAnyMixer):
    """A preset whose update rule also works with local steps and with overlap."""

    beyond_paper: ClassVar[tuple[str, ...]] = ("mixer", "compression", "order", "every", "overlap")

    order: OrderAfterGradient = "adapt-then-combine"
    """Order of the local step and the mixing. `adapt-while-communicate` overlaps communication with the gradient
    computation."""
    every: Annotated[int, Field(ge=1)] = 1
    """tau: mix once every tau rounds, and take local steps in between."""
    overlap: OverlapSteps = 0
    """Number of local steps that overlap with an exchange, at most `every`. 1 equals `adapt-while-communicate`."""
