"""D-SGD for dynamic pruning, in which nodes send only the weights of their pruned models, with their indices.

With W the mixing matrix and P(x) the deployed model of x, mixing is

    x_i+ = x_i + gamma sum_j w_ij (P(x_j) - P(x_i))

Each P(x_j) is added with weights that sum to 0, so the mean of the dense models stays, whatever the masks; and equal
models stay equal. A weight that no neighbor keeps is not mixed. One that only some keep jumps by a share of its value,
not of a difference; gamma < 1 damps that. This scheme is our own, and has no proof of convergence.
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor

from decentral.algorithms.gossip.dsgd import DSGD
from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.mixers.pruning_mask import PruningMask
from decentral.algorithms.mixers.rounded import Rounded, RoundedState
from decentral.compression import Compressor, Space, build_compressor, to_section, warm_up
from decentral.compression.sparse import Sparsifier
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Payload, Peer, first_tensors
from decentral.nn.dynamic_pruning import DynamicPruning


@dataclass(frozen=True, kw_only=True)
class Masked(Rounded):
    needs_whole_model: ClassVar[bool] = True

    pruning: DynamicPruning
    consensus_step: float

    def build_compressor(self, space: Space) -> Compressor:
        mask = PruningMask(space, self.pruning)
        return Sparsifier(space, mask, build_compressor(self.compression, Space(mask.count, space.dtype)))

    def init(self, x: Tensor, peer: Peer) -> RoundedState:
        if not x.is_meta:  # top-k has the same compiled functions
            warm_up(to_section({"name": "top-k", "values": to_section(self.compression).name}), x.dtype, None, x.device)
        return RoundedState(self.build_compressor(Space.of(x, peer.layout)).allocate_message(x.device))

    def add_(self, state: RoundedState, x: Tensor, received: Mapping[int, Payload], peer: Peer, turn: int) -> None:
        self.add_differences_(x, first_tensors(peer.node, state.message, received), self.consensus_step, peer, turn)


@dataclass(frozen=True, kw_only=True)
class MaskedDSGD(DSGD):
    """D-SGD that sends pruned models; `compression` rounds their values."""

    pruning: DynamicPruning
    """The rule by which the model is trained."""
    consensus_step: Annotated[float, Field(gt=0, le=1)] = 0.3
    """gamma: factor on the mixing."""

    def build_compressor(self, space: Space) -> Compressor:
        """Build the compressor P."""
        return self.build_part(Masked).build_compressor(space)

    def build_mixer(self) -> Mixer:
        if self.mixer is not None:
            raise ConfigError("found `mixer` with masked messages, which mix in their own way; omit `mixer`")
        return self.build_part(Masked)


def add_mask(method: Algorithm, pruning: DynamicPruning, consensus_step: float | None, name: str) -> MaskedDSGD:
    """Return the form of a method that sends pruned models; raise ConfigError if it has none."""
    if type(method) is not DSGD:
        raise ConfigError(f"found mask with {name}, which has messages of its own; use dsgd, or gossip: dense")
    options = {option.name: getattr(method, option.name) for option in fields(method)}
    return MaskedDSGD(**options | {"consensus_step": consensus_step or MaskedDSGD.consensus_step}, pruning=pruning)
