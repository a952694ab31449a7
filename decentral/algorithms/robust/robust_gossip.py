"""Robust gossip: a gossip method in which an aggregation rule replaces every weighted mean.

    sum_j w_ij v_j   becomes   rule(v_i, {v_j of the neighbors j})

for all vectors v that the method mixes. The method's state, messages and traffic are unchanged. No rule is linear or
preserves the mean of all models, so methods that rely on either property are rejected.

Reference: He, Karimireddy and Jaggi 2022 (ClippedGossip), which is this method with `dsgd` and `clipping`.
"""

from dataclasses import dataclass, replace
from typing import Annotated, Any, ClassVar

from torch import Tensor

from decentral.algorithms.robust.aggregation import Rule, RuleSection
from decentral.algorithms.robust.robust_method import RobustMethod
from decentral.algorithms.wrapper import Wrapper
from decentral.config.algorithms import Protectable
from decentral.config.options import InFile
from decentral.config.resolved_methods import given, label_words
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.guarantees import EVERYTHING, Guarantee, Part
from decentral.interface.peer import Peer
from decentral.topology.stochastic_matrices import MatrixKind


@dataclass(frozen=True, kw_only=True)
class RobustGossip(Wrapper, RobustMethod):
    """A gossip method whose weighted mean is replaced by an aggregation rule that tolerates Byzantine neighbors."""

    needs_whole_model: ClassVar[bool] = True  # type: ignore[misc]  # for the rule, whatever the method
    mixing: ClassVar[MatrixKind] = "column-stochastic"  # `adapt_topology` checks what the method needs

    of: Annotated[Algorithm, InFile(Protectable)]
    """Wrapped method: dsgd, qg-dsgdm, qg-dadam, decentlam, slowmo, gasloc, noloco, sparta, epidemic, delayed-dsgd,
    local-descent, or yours."""
    aggregation: Annotated[Rule, InFile(RuleSection)]
    """Rule that replaces the weighted mean, such as `{name: trimmed-mean, f: 2}`."""

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        rule, attack = options.aggregation, [f"under {options.attack.name}"] if options.attack else []
        return [*label_words(options.of, graph), rule.name, *given(rule, "f", "radius", "bucket_size"), *attack]

    @property
    def rule(self) -> Rule:
        return self.aggregation

    @property
    def needs_samples(self) -> bool:
        return super(Wrapper, self).needs_samples or self.of.needs_samples

    @classmethod
    def describe_part(cls) -> Part:
        guarantees = EVERYTHING & ~(Guarantee.LINEAR | Guarantee.KEPT_MEAN)
        needs = Guarantee.ROUNDS | Guarantee.WHOLE_MODELS
        return Part("robust", guarantees, needs, remedy="protect another method, such as dsgd or qg-dsgdm")

    def weighted_model(self, state: State, peer: Peer) -> tuple[Tensor, float] | None:
        return self.of.weighted_model(state, peer)

    def init(self, x: Tensor, peer: Peer) -> State:
        return replace(self.of, local=self.local).init(x, peer)  # traces and trials replace `local`

    async def step(self, state: State, peer: Peer) -> Tensor:
        return await self.of.step(state, self.protect(peer))
