"""DCD-PSGD: nodes compress each round's change of their models, and apply only the compressed change.

With W the mixing matrix, eta the learning rate, g_i(.) node i's minibatch gradient and C a compressor:

    h_i  = sum_j w_ij x_j - eta g_i(x_i)
    x_i+ = x_i + C(h_i - x_i)

So each neighbor's copy of x_i is x_i itself, and no error is kept to be sent later. There is no consensus step size to
reduce: if the error of an unbiased C exceeds what W corrects, models diverge. With a biased C, the mean of all models
does not follow the mean gradient. `- eta g` represents the step of the local optimizer. All nodes must start from the
same model.

With fault tolerance (`survive`), each edge has its own copies c_ij of x_i and c_ji of x_j. Node i sends C(h_i - c_ij),
and mixing adds sum_j w_ij (c_ji - c_ij), which is the same while c_ij = x_i. The copies of a lost edge are dropped. If
the edge is restored, they start from x^0 and approach the models as in `choco`, provided that C's error is smaller than
the vector. This takes the memory of two vectors per neighbor.

Note: This is a baseline. It diverges with 2 bits, or with a random quarter of the elements.

Reference: Tang, Gan, Zhang, Zhang and Liu 2018 (arXiv:1803.06443), Algorithm 1.
"""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from decentral.algorithms.compressed.compressed_method import CompressedMethod
from decentral.algorithms.compressed.public_copy import EdgeCopies, PublicCopy, build_compiled_compressor
from decentral.compression import CompressorSpec, Space, build_compressor
from decentral.interface.algorithm import State
from decentral.interface.peer import Peer


@dataclass(slots=True)
class DCDState(State):
    copies: PublicCopy  # `mixed` is sum_j w_ij x_j; between rounds, `own` equals x
    edges: EdgeCopies | None = None  # in place of `mixed`, if the run survives failures


@dataclass(frozen=True, kw_only=True)
class DCD(CompressedMethod):
    """DCD-PSGD (Tang et al. 2018): compressed differences without error feedback; diverges where CHOCO does not."""

    needs_equal_models: ClassVar[bool] = True  # the public copies are the models
    published_as: ClassVar[str] = "DCD-PSGD"

    compression: CompressorSpec
    """Compressor of the model's change in a round. The node itself also applies the compressed change."""

    def init(self, x: Tensor, peer: Peer) -> DCDState:
        compressor = build_compiled_compressor(self.compression, x, peer)
        copies = PublicCopy.of(x, compressor, peer)
        edges = EdgeCopies.of(x, compressor, peer) if peer.survives else None
        return DCDState(x=x, local=self.local.bind(x, peer.layout), copies=copies, edges=edges)

    def forget(self, state: DCDState, neighbor: int) -> None:
        if state.edges is not None:
            state.edges.forget(neighbor)

    async def step(self, state: DCDState, peer: Peer) -> Tensor:
        compressor = build_compressor(self.compression, Space.of(state.x, peer.layout))
        loss, gradient = await peer.gradient(state.x)
        if state.edges is not None:
            state.copies.own.copy_(state.x)  # they differ at a node that has taken another's model
        state.local.step(gradient)
        (state.edges or state.copies).pull_(state.x, 1.0, peer)  # x is h now
        state.copies.encode_messages(state.x, compressor, peer)
        if state.edges is None:
            received = await peer.exchange((state.copies.packed,))
        else:
            received = await peer.exchange_each(state.edges.encode_messages(state.x, compressor, peer))
        state.x.copy_(state.copies.own)
        (state.edges or state.copies).receive(received, compressor, peer)
        (state.edges or state.copies).record_distance(peer)
        return loss
