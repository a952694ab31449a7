"""Decodes a payload of compressed messages, so that its numbers can be checked before a method adds them."""

from collections.abc import Sequence

import torch
from torch import Tensor

from decentral.compression import Compressor, CompressorSpec, RandomKey, Space, build_compressor
from decentral.compression.compressor import MalformedMessageError
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Payload, Peer

COMPRESSED_LIMITS: Limits = {
    Guarantee.WHOLE_MODELS: "adds up compressed messages",
    Guarantee.EXTRA_GOSSIP: (
        "sends compressed models, and uncompressed ones would undo the saving and make any public copies stale"
    ),
}


def decode_messages(
    compression: CompressorSpec | Compressor, payload: Payload, x: Tensor, peer: Peer, streams: Sequence[int] = (0,)
) -> Payload:
    """Return the vector `(d,)` of each message in a payload of this round, on the CPU.

    Args:
        x: `(d,)`, gives size and dtype of the vectors; on any device.
        streams: for each message, the `RandomKey.message` with which it is encoded.

    Raises:
        ValueError: no sender writes these bytes in this round.
    """
    if len(payload) != len(streams):
        raise ValueError(f"found {len(payload)} compressed messages; required: {len(streams)}")
    space = Space.of(x, peer.layout)
    compressor = compression if isinstance(compression, Compressor) else build_compressor(compression, space)
    vectors = tuple(torch.empty(x.shape, dtype=x.dtype, device="cpu") for _ in payload)
    try:
        for message, vector, stream in zip(payload, vectors, streams, strict=True):
            compressor.decode(message, vector, RandomKey.of(peer, stream))
    except MalformedMessageError as error:
        raise ValueError(str(error).partition(": ")[2]) from None  # the caller names nodes and round
    return vectors
