"""Robust gossip: a gossip method in which an aggregation rule replaces every weighted mean.

    sum_j w_ij v_j   becomes   rule(v_i, {v_j of the neighbors j})

whatever the vectors v are that the method mixes. State, messages and bytes are the method's own. No rule is linear, or
keeps the mean of all models, so methods that rely on either are refused.

With dsgd and clipping this is ClippedGossip (He, Karimireddy and Jaggi 2022).
"""

from dataclasses import dataclass, replace
from typing import Annotated, Any, ClassVar

from torch import Tensor

from decentral.algorithms.robust.aggregation import Rule, RuleSection
from decentral.algorithms.robust.robust_method import RobustMethod
from decentral.config.algorithms import Protectable
from decentral.config.options import InFile
from decentral.config.resolved_methods import given, label_words
from decentral.config.section import KeyPath
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer
from decentral.topology.schedule import weakest_kind
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology

REFUSAL_REASONS = {
    "gossip.dsgd": "with compression it adds up packed messages, and a rule compares whole models",
    "gossip.slowmo": "it needs gossip: true and average: none, since one liar decides an all-reduce",
    "gossip.hierarchical": "its groups take an all-reduce, which one liar decides",
    "gossip.relay_sgd": "it relays sums, in which no rule can tell a lie from the rest",
    "tracking": "its correction needs linear mixing that keeps the mean of all nodes, which no rule is",
    "compressed": "it adds up compressed messages, and a rule compares whole models",
    "directed": "its model is a quotient of two sums, which must be mixed with the same weights",
    "asynchronous": "its nodes have no common rounds in which to compare their neighbors' models",
    "robust": "it has a rule of its own",
}
"""Reason by module or package of `decentral.algorithms`."""


@dataclass(frozen=True, kw_only=True)
class RobustGossip(RobustMethod):
    """A gossip method with an aggregation rule that withstands lying neighbors in place of its weighted mean."""

    mixing: ClassVar[MatrixKind] = "column-stochastic"  # `adapt_topology` checks what the method needs

    of: Annotated[Algorithm, InFile(Protectable)]
    """Method: dsgd, qg-dsgdm, qg-dadam, decentlam, slowmo, gasloc, noloco, sparta, epidemic, delayed-dsgd,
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
    def needs_equal_models(self) -> bool:
        return self.of.needs_equal_models

    @property
    def needs_common_init(self) -> bool:
        return self.of.needs_common_init

    @property
    def needs_samples(self) -> bool:
        return super().needs_samples or self.of.needs_samples

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        needed: MatrixKind = self.of.mixing
        if weakest_kind(needed, graph.schedule.kind) != needed:
            raise ConfigError(
                f"the mixing matrix of {graph.name} is {graph.schedule.kind}, and {type(self.of).__name__} needs one "
                f"that is {needed}; use undirected links"
            )
        graph, warning = self.of.adapt_topology(graph)
        return graph, "; ".join(filter(None, [warning, super().adapt_topology(graph)[1]]))

    def for_topology(self, graph: Topology) -> "RobustGossip":
        return replace(self, of=self.of.for_topology(graph))

    def weighted_model(self, state: State, peer: Peer) -> tuple[Tensor, float] | None:
        return self.of.weighted_model(state, peer)

    def init(self, x: Tensor, peer: Peer) -> State:
        return replace(self.of, local=self.local).init(x, peer)  # traces and trials replace `local`

    async def step(self, state: State, peer: Peer) -> Tensor:
        return await self.of.step(state, self.protect(peer))


def check_protectable(method: Algorithm | None, name: str, at: KeyPath = ()) -> Algorithm:
    """Return the method, which is None for DDP; raise ConfigError if no rule can replace its weighted mean."""
    if method is not None and method.allows_robust_aggregation and not method.is_asynchronous:
        return method
    module = type(method).__module__.removeprefix("decentral.algorithms.")
    if method is None or ":" not in name:
        reason = REFUSAL_REASONS.get(module) or REFUSAL_REASONS.get(module.partition(".")[0])
        reason = f"{reason or 'it takes no weighted mean of the models of neighbors'}; take dsgd or qg-dsgdm"
    else:
        reason = (
            "a rule may invalidate its state; if it runs in rounds and needs neither linear mixing nor the mean of all "
            "models kept, let its allows_robust_aggregation return True"
        )
    raise ConfigError(f"robust cannot protect {name}: {reason}", at)
