"""Base of the methods that run another one, and change or add to its mixing."""

from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any, Self

from decentral.interface.algorithm import Algorithm
from decentral.interface.guarantees import Guarantee, Limits, Part, check_parts
from decentral.interface.optimizer import OptimizerFactory
from decentral.topology.mixing_kind import check_mixing_kind
from decentral.topology.topology import Topology

_OF_INNER = Guarantee.OWN_RATES | Guarantee.BATCH_GROWTH | Guarantee.SAMPLE_ORDER


def _forward(trait: str) -> Any:
    return property(attrgetter(f"of.{trait}"))


@dataclass(frozen=True, kw_only=True)
class Wrapper(Algorithm):
    """A method that has the traits of the one that takes its steps."""

    of: Algorithm

    needs_equal_models = _forward("needs_equal_models")
    needs_common_init = _forward("needs_common_init")
    needs_samples = _forward("needs_samples")
    needs_whole_model = _forward("needs_whole_model")
    takes_all_samples = _forward("takes_all_samples")
    stepping_method = _forward("stepping_method")
    warmup_rounds = _forward("warmup_rounds")

    @classmethod
    @abstractmethod
    def describe_part(cls) -> Part:
        """Return what the wrapper needs of the method within it, and what it guarantees to that."""

    @classmethod
    def build_inner(cls, section: Any, build: Callable[[Any], Algorithm]) -> Algorithm:
        """Build the method of a section; raise ConfigError if it does not fit the wrapper."""
        method = build(section)
        check_parts(replace(method.to_part(section.name), at=section.path), cls.describe_part())
        return method

    @classmethod
    def from_section(cls, section: Any, local: OptimizerFactory, build_inner: Callable[[Any], Algorithm]) -> Algorithm:
        inner = cls.build_inner(section.of, build_inner)
        return super().from_section(section.model_copy(update={"of": inner}), local, build_inner)

    def list_limits(self) -> Limits:
        inner = {guarantee: reason for guarantee, reason in self.of.list_limits().items() if guarantee in _OF_INNER}
        return {**inner, **super().list_limits()}

    def check_optimizer(self, name: str) -> str:  # noqa: ARG002
        return self.of.check_optimizer(type(self.of).__name__)

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        check_mixing_kind(graph, self.of.mixing, type(self.of).__name__)
        graph, warning = self.of.adapt_topology(graph)
        return graph, "; ".join(filter(None, [warning, super().adapt_topology(graph)[1]]))

    def for_topology(self, graph: Topology) -> Self:
        return replace(self, of=self.of.for_topology(graph))
