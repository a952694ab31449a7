"""Builds a user's own mixer, and makes a method of a user's own update rule."""

from dataclasses import field, fields, make_dataclass
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_type_hints

from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.updates.update_rule import UpdateRule
from decentral.config.section import OwnCode
from decentral.config.user_code import call_user_function, import_function, validate_options
from decentral.errors import ConfigError

if TYPE_CHECKING:
    from decentral.algorithms.gossip.gossip import Gossip


def build_own_mixer(section: OwnCode, method: "Gossip") -> Mixer:
    """Build the mixer that a section names, with its options and with those of the method that have the same names.

    Raises:
        ConfigError: the class is no mixer with rounds, or does not accept the options.
    """
    at = section.path
    kind = import_function(section.name, Path(), at)
    if not (isinstance(kind, type) and issubclass(kind, Mixer)) or kind.is_asynchronous:
        raise ConfigError(f"found {section.name}; required: a class that extends decentral.MessageMixer", at)
    for missing in sorted(kind.__abstractmethods__):
        raise ConfigError(f"{section.name} has no method `{missing}`; define it", at)
    options = validate_options(kind, section.options, at) if section.options else {}
    build = partial(method.build_part, kind)
    build.__module__, build.__qualname__ = kind.__module__, kind.__qualname__  # type: ignore[attr-defined]
    mixer: Mixer = call_user_function(build, options=options, at=at)
    return mixer


@cache
def build_preset(rule: type[UpdateRule]) -> "type[Gossip]":
    """Return the method that has an update rule, its options, and those for any mixer, compression and timing."""
    from decentral.algorithms.gossip.any_mixer import GossipWithAnyTiming

    types = get_type_hints(rule, include_extras=True)
    options: list[Any] = [
        (each.name, types[each.name], field(default=each.default, default_factory=each.default_factory))  # type: ignore[call-overload]
        for each in fields(rule)
    ]
    traits = {"rule_class": rule, "beyond_paper": ()}
    preset = make_dataclass(
        rule.__name__, options, bases=(GossipWithAnyTiming,), namespace=traits, frozen=True, kw_only=True
    )
    preset.__module__ = rule.__module__
    return preset
