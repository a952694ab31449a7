"""D-QSGD: every node sends its gradient through an unbiased compressor, and all step with the mean of the messages.

With Q an unbiased compressor, eta the learning rate and g_i node i's minibatch gradient at the common x:

    x+ = x - eta (1/n) sum_i Q(g_i)

Without error feedback, the error of Q is noise, of variance up to (omega / n) times the mean of |g_i|^2, where
E |Q(g) - g|^2 <= omega |g|^2. Learned shifts remove this noise (`diana`), and so does a linear Q: random-k or sketch
with a shared seed and `unbiased: true`. `- eta` is the optimizer's step, which is the same at all nodes.

Note: With non-IID data, the noise of compression does not vanish at the optimum.

Reference: Alistarh, Grubic, Li, Tomioka and Vojnovic 2017 (arXiv:1610.02132), Algorithm 1.
"""

from dataclasses import dataclass

from torch import Tensor

from decentral.algorithms.centralized.compressed_allreduce import CompressedAllReduce, CompressedMean
from decentral.compression import CompressorSpec
from decentral.interface.algorithm import State, buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class DQSGDState(State):
    mean: Tensor  # (d,) scratch: the mean of all messages
    message: Tensor


@dataclass(frozen=True, kw_only=True)
class DQSGD(CompressedAllReduce):
    """D-QSGD (Alistarh et al. 2017): gradients through an unbiased compressor, without error feedback."""

    compression: CompressorSpec = "int8"
    """Unbiased compressor of the gradients."""

    def init(self, x: Tensor, peer: Peer) -> DQSGDState:
        mean = buffer(x)
        compressed_mean = CompressedMean.of(self.compression, mean, peer, self.through)
        compressed_mean.require_unbiased("D-QSGD")
        message, _ = compressed_mean.prepare_message(x.device)
        return DQSGDState(x=x, local=self.local.bind(x, peer.layout), mean=mean, message=message)

    async def step(self, state: DQSGDState, peer: Peer) -> Tensor:
        compressed_mean = CompressedMean.of(self.compression, state.mean, peer, self.through)
        loss, gradient = await peer.gradient(state.x)
        compressed_mean.compressor.encode(gradient.to(state.mean.dtype), state.message, compressed_mean.key)
        await compressed_mean.add_mean_(state.mean.zero_(), state.message)
        state.local.step(gradient.copy_(state.mean), alike=True)
        return loss
