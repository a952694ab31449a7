"""Builds a user's own mixer."""

from pathlib import Path

from decentral.algorithms.mixers.mixer import Mixer
from decentral.config.section import OwnCode
from decentral.config.user_code import call_user_function, import_function, validate_options
from decentral.errors import ConfigError


def build_own_mixer(section: OwnCode) -> Mixer:
    """Build the mixer that a section names. Unlike a built-in one, it takes no option of its method.

    Raises:
        ConfigError: the class is no mixer with rounds, or does not accept the options.
    """
    at = section.path
    kind = import_function(section.name, Path(), at)
    if not (isinstance(kind, type) and issubclass(kind, Mixer)) or kind.is_asynchronous:
        raise ConfigError(f"found {section.name}; required: a class that extends decentral.MessageMixer", at)
    for missing in sorted(kind.__abstractmethods__):
        raise ConfigError(f"{section.name} has no method `{missing}`; define it", at)
    mixer: Mixer = call_user_function(kind, options=validate_options(kind, section.options, at), at=at)
    return mixer
