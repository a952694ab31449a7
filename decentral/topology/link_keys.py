"""The keys `bandwidth` and `latency` of a topology section, which say what a graph's edges carry.

They are options like those of a graph. So a Python file whose `build` takes an option of either name keeps it.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from decentral import config
from decentral.config import KeyPath
from decentral.config.user_code import validate_options
from decentral.errors import ConfigError

BANDWIDTH, LATENCY = "bandwidth", "latency"


@dataclass(frozen=True)
class LinkKey:
    """The value of one of the two keys; its values and units are not yet parsed."""

    path: KeyPath
    attribute: str | None = None  # None to look for the known names
    unit: str | None = None  # of numbers that have none
    default: str | float | None = None  # for edges without a value
    value: str | float | None = None  # for all edges, whatever their attributes


LinkKeys = Mapping[str, LinkKey]
"""The keys that a section has, by name."""


def take_link_keys(section: config.Topology, kept: Collection[str] = ()) -> tuple[config.Topology, LinkKeys]:
    """Return a section without the keys `bandwidth` and `latency`, and their values.

    Args:
        kept: options that the graph's own function takes, which stay in the section.

    Raises:
        ConfigError: a key is neither a value, nor the name of an attribute, nor a mapping with the known keys.
    """
    taken = {key: value for key, value in section.options.items() if key in (BANDWIDTH, LATENCY) and key not in kept}
    if not taken:
        return section, {}
    rest = config.Topology.model_construct(**{key: value for key, value in section if key not in taken})
    rest._path = section.path
    rest._predates_checks = section.predates_checks
    return rest, {key: _read_key(value, (*section.path, key)) for key, value in taken.items() if value is not None}


def _read_key(given: object, path: KeyPath) -> LinkKey:
    if isinstance(given, Mapping):
        return LinkKey(path, **validate_options(_declare_mapping, given, path))
    if isinstance(given, str) and given[:1].isidentifier() and given not in ("inf", "unlimited"):
        return LinkKey(path, attribute=given)
    if isinstance(given, str | int | float):
        return LinkKey(path, value=given)
    raise ConfigError(
        f"found {str(given)[:40]}; required: one value for all edges, the name of their attribute, or a mapping with "
        "`attribute`, `unit` or `default`",
        path,
    )


def _declare_mapping(
    *, attribute: str | None = None, unit: str | None = None, default: str | float | None = None
) -> None:
    """Declare the keys of the long form."""
