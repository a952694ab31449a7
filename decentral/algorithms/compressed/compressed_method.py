"""Base of the methods with a step of their own that follow their neighbors' vectors by compressed messages."""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from decentral.algorithms.payload_decoding import COMPRESSED_LIMITS, decode_messages
from decentral.compression import CompressorSpec
from decentral.interface.algorithm import Algorithm
from decentral.interface.guarantees import Limits
from decentral.interface.peer import Payload, Peer
from decentral.topology.lazy_mixing import check_static_mixing
from decentral.topology.topology import Topology


@dataclass(frozen=True, kw_only=True)
class CompressedMethod(Algorithm):
    """A method whose copies start from the common model, and are summed with the weights of one mixing matrix."""

    limits: ClassVar[Limits] = COMPRESSED_LIMITS
    survives: ClassVar[bool] = True
    needs_common_init: ClassVar[bool] = True
    published_as: ClassVar[str] = ""  # for messages, unless it is the name of the class
    streams: ClassVar[tuple[int, ...]] = (0,)  # of the messages in a payload, as in `decode_messages`

    compression: CompressorSpec

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        check_static_mixing(graph, self.published_as or type(self).__name__)
        return graph, ""

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        return decode_messages(self.compression, payload, x, peer, self.streams)
