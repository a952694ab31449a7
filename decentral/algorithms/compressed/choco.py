"""CHOCO-SGD: gossip over public copies of the models, which are updated by compressed differences.

With W the mixing matrix, eta the learning rate, g_i(.) node i's minibatch gradient, C a contractive compressor, gamma
the consensus step, and h_i, s_i the public copy of x_i and the weighted sum of the copies:

    adapt-then-combine        y_i = x_i - eta g_i(x_i);  q_i = C(y_i - h_i);  x_i+ = y_i + gamma (s_i+ - h_i+)
    adapt-while-communicate   q_i = C(x_i - h_i);        x_i+ = x_i - eta g_i(x_i) + gamma (s_i+ - h_i+)

both with h_i+ = h_i + q_i and s_i+ = s_i + sum_j w_ij q_j. Without compression and with gamma = 1 they are D-SGD in the
order of the same name. `- eta g` represents the step of the local optimizer.

In the second order, the message is known before the gradient, so the exchange overlaps with the gradient computation.
This is the recursion of the 2020 paper. There a round ends at the gradient, but the messages and the values are the
same. The paper starts with h = 0, this code with h = x^0, which needs no message, since all nodes start from the same
model.

gamma must be small if the compression is strong: on a ring of 9 nodes, top-1 % converges with gamma = 0.04 and diverges
with 0.16.

References: Koloskova, Stich and Jaggi 2019 (arXiv:1902.00340), Algorithm 2, for adapt-then-combine; Koloskova, Lin,
Stich and Jaggi 2020 (arXiv:1907.09356), Algorithm 1, for adapt-while-communicate.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from pydantic import Field

from decentral.algorithms.gossip.gossip import Gossip, OrderAfterGradient
from decentral.algorithms.gossip.overlap import OverlapSteps
from decentral.algorithms.mixers.mixer import ConsensusStep, Mixer
from decentral.algorithms.mixers.public_copies import PublicCopies
from decentral.compression import CompressorSpec


@dataclass(frozen=True, kw_only=True)
class Choco(Gossip):
    """CHOCO-SGD (Koloskova et al. 2019, 2020): public copies of models, updated by compressed differences."""

    mixer_class: ClassVar[type[Mixer]] = PublicCopies
    beyond_paper: ClassVar[tuple[str, ...]] = ("overlap",)

    compression: CompressorSpec
    """Compressor of the difference between a model and its public copy. It must be contractive."""
    consensus_step: ConsensusStep = "auto"
    """gamma: step size toward the neighbors' public copies. Stronger compression needs a smaller value. `auto` searches
    for it before the run, in a second or two."""
    order: OrderAfterGradient = "adapt-then-combine"
    """Order of the local step and the mixing. `adapt-while-communicate` overlaps communication with the gradient
    computation."""
    every: Annotated[int, Field(ge=1)] = 1
    """tau: mix once every tau rounds, and take local steps in between."""
    overlap: OverlapSteps = 0
    """Number of local steps that overlap with an exchange, at most `every`. 1 equals `adapt-while-communicate`."""
    start: Literal["model", "zero"] = "model"
    """Initial public copies: the model from which all nodes start, or zeros, as in the 2020 paper."""

    def build_mixer(self) -> Mixer:
        return self.build_part(PublicCopies, first_copies=self.start)
