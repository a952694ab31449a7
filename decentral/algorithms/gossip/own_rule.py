"""Makes a method of a user's own update rule."""

from dataclasses import field, fields, make_dataclass
from typing import Any, get_type_hints

from decentral.algorithms.gossip.any_mixer import GossipWithAnyTiming
from decentral.algorithms.updates.update_rule import UpdateRule


def build_preset(rule: type[UpdateRule]) -> type[GossipWithAnyTiming]:
    """Return the method that has an update rule, its options, and those for any mixer, compression and timing."""
    types = get_type_hints(rule, include_extras=True)
    options: list[Any] = [
        (each.name, types[each.name], field(default=each.default, default_factory=each.default_factory))
        for each in fields(rule)
    ]
    traits = {"rule_class": rule, "beyond_paper": ()}
    preset = make_dataclass(
        rule.__name__, options, bases=(GossipWithAnyTiming,), namespace=traits, frozen=True, kw_only=True
    )
    preset.__module__ = rule.__module__
    return preset
