"""EF21: each node keeps an estimate of its own gradient, and sends the compressed difference to the true gradient.

With C a contractive compressor, eta the learning rate and grad_i node i's gradient at the common x:

    c_i  = C(grad_i - g_i)        g_i = 0 before the first round, so that after it g_i = C(grad_i)
    g_i+ = g_i + c_i
    g+   = g + (1/n) sum_i c_i
    x+   = x - eta g+

This is the paper's loop, except that the paper begins with the last equation. The differences vanish as x converges,
and with them the compression error: EF21 reaches the optimum at a fixed learning rate with non-IID data, where EF14
does not. `- eta g+` represents the step of the local optimizer, which is the same at all nodes. Both estimates are in
units of gradients, so eta may change.

Note: With stochastic gradients the differences do not vanish. Use `ef21-sgdm`, or large batches.

Reference: Richtarik, Sokolov and Fatkhullin 2021 (arXiv:2106.05203), Algorithm 2.
"""

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from decentral.algorithms.centralized.compressed_allreduce import Collective, CompressedAllReduce, CompressedMean
from decentral.compression import CompressorSpec
from decentral.interface.algorithm import State, buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class EF21State(State):
    estimate: Tensor  # (d,) g_i
    mean: Tensor  # (d,) g, the same at all nodes
    message: Tensor
    memory: Tensor | None  # the compressor's


@dataclass(frozen=True, kw_only=True)
class EF21(CompressedAllReduce):
    """EF21 (Richtarik et al. 2021): compressed differences to an estimate of each local gradient, for large batches."""

    def init(self, x: Tensor, peer: Peer) -> EF21State:
        return EF21State(
            local=self.local.bind(x, peer.layout), **build_state_fields("EF21", self.compression, x, peer, self.through)
        )

    async def step(self, state: EF21State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        compressed_mean = CompressedMean.of(self.compression, state.estimate, peer, self.through)
        await send_difference(gradient.to(state.estimate.dtype), state, compressed_mean)
        state.local.step(gradient.copy_(state.mean), alike=True)
        return loss


def build_state_fields(
    method: str, compression: CompressorSpec, x: Tensor, peer: Peer, through: Collective
) -> dict[str, Any]:
    """Return the fields of the initial State except the local optimizer.

    Raises:
        ConfigError: the compressor is not contractive, or not linear although `through` is all-reduce.
    """
    estimate = buffer(x)
    compressed_mean = CompressedMean.of(compression, estimate, peer, through)
    compressed_mean.require_contractive(method)
    message, memory = compressed_mean.prepare_message(x.device)
    return {"x": x, "estimate": estimate, "mean": buffer(x), "message": message, "memory": memory}


async def send_difference(v: Tensor, state: EF21State, compressed_mean: CompressedMean) -> None:
    """Send C(v - g_i) of `v: (d,)`, and add the messages to g_i and g."""
    compressed_mean.compressor.encode_difference(
        v, state.estimate, state.message, compressed_mean.key, memory=state.memory
    )
    await compressed_mean.add_mean_(state.mean, state.message)
