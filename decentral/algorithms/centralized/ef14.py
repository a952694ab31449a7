"""EF14, distributed SGD with error feedback (D-EF-SGD): the compression error is kept, and sent later.

With C a contractive compressor, eta the learning rate and g_i node i's minibatch gradient at the common x:

    p_i  = e_i + eta g_i          e = 0 before the first round
    m_i  = C(p_i)
    e_i+ = p_i - m_i
    x+   = x - (1/n) sum_i m_i

So x - (1/n) sum_i e_i follows uncompressed SGD with the same gradients. `- eta g` represents the step of the local
optimizer: each node takes it from x, with its own momentum (Zheng et al. 2019), and compresses the change. e is in
units of parameters, so a delayed change is applied with the learning rate of its own round.

With non-IID data and a C that is not linear, EF14 does not reach the optimum: the g_i are not zero there, and each
node's C drops different elements. EF21 instead compresses a difference that is zero at the optimum. A linear C
(random-k or sketch with a shared seed) drops the same elements at all nodes, and their sum is zero.

Note: With non-IID data, it reaches the optimum only with a linear compressor, such as `random-k` with a shared seed.

References: Seide, Fu, Droppo, Li and Yu 2014 (Interspeech); Karimireddy, Rebjock, Stich and Jaggi 2019
(arXiv:1901.09847), Algorithm 2; Stich 2020 (arXiv:2009.02388) for non-IID data; Zheng, Huang and Kwok 2019
(arXiv:1905.10936) for momentum.
"""

from dataclasses import dataclass

from torch import Tensor

from decentral.algorithms.centralized.compressed_allreduce import CompressedAllReduce, CompressedMean
from decentral.interface.algorithm import State, buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class EF14State(State):
    residual: Tensor  # (d,) e
    mean: Tensor  # (d,) scratch: x before the local step, then the mean of all messages
    message: Tensor
    memory: Tensor | None  # the compressor's


@dataclass(frozen=True, kw_only=True)
class EF14(CompressedAllReduce):
    """EF14, or D-EF-SGD: compressed steps with error feedback, which adds the compression error to the next message."""

    def init(self, x: Tensor, peer: Peer) -> EF14State:
        residual = buffer(x)
        compressed_mean = CompressedMean.of(self.compression, residual, peer, self.through)
        compressed_mean.require_contractive("EF14")
        message, memory = compressed_mean.prepare_message(x.device)
        local = self.local.bind(x, peer.layout)
        return EF14State(x=x, local=local, residual=residual, mean=buffer(x), message=message, memory=memory)

    async def step(self, state: EF14State, peer: Peer) -> Tensor:
        compressed_mean = CompressedMean.of(self.compression, state.residual, peer, self.through)
        loss, gradient = await peer.gradient(state.x)
        add_step_(state.residual, state, gradient, scratch=state.mean)
        compressed_mean.compressor.encode_residual(state.residual, state.message, compressed_mean.key, state.memory)
        await compressed_mean.add_mean_(state.mean.zero_(), state.message)
        state.x.sub_(state.mean)
        return loss


def add_step_(residual: Tensor, state: State, gradient: Tensor, scratch: Tensor) -> None:
    """Add `x - x+` to `residual`, with x+ the result of a local step; x itself is restored to the bit.

    Args:
        residual: `(d,)`.
        gradient: `(d,)`.
        scratch: `(d,)`, of a dtype that holds x exactly.
    """
    x = state.x
    scratch.copy_(x)
    state.local.step(gradient)
    residual.sub_(x.sub_(scratch))
    x.copy_(scratch)
