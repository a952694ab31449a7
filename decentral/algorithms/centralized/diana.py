"""DIANA: nodes send quantized differences between their gradients and shifts that they learn from past messages.

With Q an unbiased compressor, eta the learning rate, alpha the shifts' learning rate and g_i node i's gradient at the
common x:

    d_i  = Q(g_i - h_i)                          h = 0 before the first round
    x+   = x - eta (h + (1/n) sum_i d_i)
    h_i+ = h_i + alpha d_i;    h+ = h + alpha (1/n) sum_i d_i

h_i approaches node i's gradient at the optimum. There the quantized differences vanish, and with them the noise that
non-IID data causes in D-QSGD. alpha is at most 1 / (1 + omega), where omega bounds the relative variance of Q. `- eta`
represents the step of the local optimizer, which is the same at all nodes. The shifts are in units of gradients, so eta
may change.

Reference: Mishchenko, Gorbunov, Takac and Richtarik 2019 (arXiv:1901.09269), Algorithm 1, without its momentum.
"""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field
from torch import Tensor

from decentral.algorithms.centralized.compressed_allreduce import CompressedAllReduce, CompressedMean
from decentral.compression import CompressorSpec
from decentral.config.compression import QSGD
from decentral.interface.algorithm import State, buffer
from decentral.interface.peer import Peer

TERNARY = QSGD(name="qsgd", bits=2, norm="inf", block=512)
"""The paper's quantization."""


@dataclass(slots=True)
class DIANAState(State):
    shift: Tensor  # (d,) h_i
    mean_shift: Tensor  # (d,) h, the same at all nodes
    mean: Tensor  # (d,) scratch: the mean of all messages
    message: Tensor


@dataclass(frozen=True, kw_only=True)
class DIANA(CompressedAllReduce):
    """DIANA (Mishchenko et al. 2019): quantized differences between gradients and learned shifts."""

    compression: CompressorSpec = TERNARY
    """Unbiased compressor of the difference. The default is 2 bits in blocks, as in the paper."""
    shift_rate: Annotated[float | None, Field(gt=0, le=1)] = None
    """alpha: learning rate of the shifts. The default is 1 / (1 + omega), the largest value that the theory allows."""

    def init(self, x: Tensor, peer: Peer) -> DIANAState:
        shift = buffer(x)
        compressed_mean = CompressedMean.of(self.compression, shift, peer, self.through)
        compute_shift_rate(compressed_mean, "DIANA", self.shift_rate)
        message, _ = compressed_mean.prepare_message(x.device)
        local = self.local.bind(x, peer.layout)
        return DIANAState(x=x, local=local, shift=shift, mean_shift=buffer(x), mean=buffer(x), message=message)

    async def step(self, state: DIANAState, peer: Peer) -> Tensor:
        compressed_mean = CompressedMean.of(self.compression, state.shift, peer, self.through)
        alpha = compute_shift_rate(compressed_mean, "DIANA", self.shift_rate)
        loss, gradient = await peer.gradient(state.x)
        g = gradient.to(state.shift.dtype)
        compressed_mean.compressor.encode_difference(g, state.shift, state.message, compressed_mean.key, step=alpha)
        await compressed_mean.add_mean_(state.mean.zero_(), state.message)
        gradient.copy_(state.mean).add_(state.mean_shift)
        state.mean_shift.add_(state.mean, alpha=alpha)
        state.local.step(gradient, alike=True)
        return loss


def compute_shift_rate(compressed_mean: CompressedMean, method: str, given: float | None) -> float:
    """Return alpha: the given one, or the largest that theory allows.

    Raises:
        ConfigError: the compressor is biased.
    """
    omega = compressed_mean.require_unbiased(method)
    return 1 / (1 + omega) if given is None else given
