"""D-SGD for dynamic pruning, in which nodes send only the weights of their pruned models, with their indices.

With W the mixing matrix and P(x) the deployed model of x, mixing is

    x_i+ = x_i + gamma sum_j w_ij (P(x_j) - P(x_i))

Each P(x_j) is added with weights that sum to 0, so the mean of the dense models stays, whatever the masks; and equal
models stay equal. A weight that no neighbor keeps is not mixed. One that only some keep jumps by a share of its value,
not of a difference; gamma < 1 damps that. This scheme is our own, and has no proof of convergence.
"""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field
from torch import Tensor

from decentral.algorithms.compressed.payload_decoding import decode_messages
from decentral.algorithms.gossip.dsgd import DSGD, DSGDState
from decentral.compression import Compressor, Space, build_compressor, to_section, warm_up
from decentral.compression.pruning_mask import PruningMask
from decentral.compression.sparse import Sparsifier
from decentral.interface.peer import Payload, Peer
from decentral.nn.dynamic_pruning import DynamicPruning


@dataclass(frozen=True, kw_only=True)
class MaskedDSGD(DSGD):
    """D-SGD that sends pruned models; `compression` rounds their values."""

    pruning: DynamicPruning
    """The rule by which the model is trained."""
    consensus_step: Annotated[float, Field(gt=0, le=1)] = 0.3
    """gamma: factor on the mixing."""

    @property
    def allows_extra_gossip(self) -> bool:
        return False

    @property
    def allows_robust_aggregation(self) -> bool:
        return False

    @property
    def needs_whole_model(self) -> bool:
        return True

    @property
    def _mixing_factor(self) -> float:
        return self.consensus_step

    def build_compressor(self, space: Space) -> Compressor:
        """Build the compressor P."""
        mask = PruningMask(space, self.pruning)
        return Sparsifier(space, mask, build_compressor(self.compression, Space(mask.count, space.dtype)))

    def _compressor(self, x: Tensor, peer: Peer) -> Compressor:
        return self.build_compressor(Space.of(x, peer.layout))

    def init(self, x: Tensor, peer: Peer) -> DSGDState:
        if not x.is_meta:  # top-k has the same compiled functions
            warm_up(to_section({"name": "top-k", "values": to_section(self.compression).name}), x.dtype)
        message = self._compressor(x, peer).allocate_message(x.device)
        return DSGDState(x=x, local=self.local.bind(x, peer.layout), drift=None, message=message)

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        return decode_messages(self._compressor(x, peer), payload, x, peer)
