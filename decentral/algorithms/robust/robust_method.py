"""The base class of methods that aggregate by a rule, and that simulated Byzantine nodes can attack.

They do not survive failures: a node that rejoins takes one neighbor's model unchecked, which may be a Byzantine
node's.
"""

from abc import abstractmethod
from collections.abc import Collection
from dataclasses import dataclass, fields, replace
from typing import Annotated, ClassVar, Self

from decentral.algorithms.robust.aggregation import RobustRule, Rule
from decentral.algorithms.robust.attacks import Attack, AttackSection, Dissensus, LabelFlip
from decentral.algorithms.robust.graph_conditions import check_agreement, check_degrees, check_liars
from decentral.algorithms.robust.robust_peer import RobustPeer
from decentral.config.options import InFile, Internal
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm, RunData
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Peer
from decentral.topology.topology import Topology


@dataclass(frozen=True, kw_only=True)
class RobustMethod(Algorithm):
    """A method whose gossip steps go through `protect(peer)`."""

    needs_whole_model: ClassVar[bool] = True
    limits: ClassVar[Limits] = {
        Guarantee.EXTRA_GOSSIP: "must not take weighted means, which one Byzantine node can control",
        Guarantee.WHOLE_MODELS: "has a rule of its own",
        Guarantee.SIZE_AGREEMENT: "expects Byzantine nodes, of which one could set the batch size of all nodes",
    }

    attack: Annotated[Attack | None, InFile(AttackSection | None)] = None
    """Simulated Byzantine nodes to test the method with, such as `{name: alie, nodes: [2, 7]}`; none by default."""
    check_agreement: bool = True
    """Whether to reject a graph on which f Byzantine nodes can keep honest nodes from agreeing. A graph with too few
    neighbors per node is always rejected."""
    classes: Internal[int | None] = None
    """Number of classes of the data, set by `for_experiment`."""

    @property
    @abstractmethod
    def rule(self) -> Rule:
        """What replaces the weighted mean."""

    @property
    def liars(self) -> Collection[int]:
        return self.attack.nodes if self.attack else ()

    @property
    def uses_weights(self) -> bool:
        return self.rule.uses_weights or isinstance(self.attack, Dissensus)

    @property
    def needs_samples(self) -> bool:
        return isinstance(self.attack, LabelFlip)

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        warnings = [check_liars(self.attack, self.rule, graph)] if self.attack else []
        if isinstance(self.rule, RobustRule) and graph.nodes > 1:
            check_degrees(self.rule, graph)
            warnings += [check_agreement(self.rule, graph)] if self.check_agreement else []
        return graph, "; ".join(filter(None, warnings))

    def for_data(self, data: RunData, name: str) -> Self:  # noqa: ARG002
        return self.for_experiment(data.classes, data.diagnostics)

    def for_experiment(self, classes: int | None, diagnostics: Collection[str]) -> Self:
        """Return the method configured for data with a number of classes, or None for regression.

        Raises:
            ConfigError: the attack does not fit the data or the diagnostics.
        """
        if isinstance(self.attack, LabelFlip) and classes is None:
            raise ConfigError("found data without classes; label-flip needs some: use another attack", self.attack.path)
        if self.attack and "edges" in diagnostics:
            raise ConfigError(
                "`edges` cannot be combined with `attack`: its bound needs all nodes, and Byzantine ones are not "
                "measured; omit edges",
                ("diagnostics",),
            )
        return replace(self, classes=classes)

    def protect(self, peer: Peer) -> RobustPeer:
        """Return the peer for one step, with the rule in place of the weighted mean."""
        flips = isinstance(self.attack, LabelFlip) and peer.node in self.liars
        if flips and self.classes is None:
            raise ValueError("label-flip has no number of classes; run algorithm.for_experiment(classes, ()) instead")
        known = {each.name: getattr(peer, each.name) for each in fields(Peer)}
        return RobustPeer(**known, rule=self.rule, attack=self.attack, flipped_classes=self.classes if flips else None)
