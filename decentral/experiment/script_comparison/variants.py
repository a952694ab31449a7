"""The ways in which a script is run: as it is, or with another algorithm, topology or learning rate."""

import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from decentral.config.networks import GraphName
from decentral.config.strict_yaml import parse_yaml
from decentral.config.values import RefusedError, one_line
from decentral.errors import ConfigError, suggest_name
from decentral.experiment.preparation.graph_baselines import DDP_BITS, TREES
from decentral.integrations.loop.arguments.method_description import read_options
from decentral.integrations.loop.arguments.overrides import (
    ALGORITHM,
    RATE,
    TOPOLOGY,
    check_algorithm,
    check_topology,
    parse_rate,
)

SCRIPT = "script"
"""Name of the variant that changes nothing."""
DDP = "ddp"
TREES_FOR_DDP = f"{TREES} bits={DDP_BITS}"
"""Names of the default variant that trains by DDP, and of the one that stands for it where the graph is the network."""
DSGD = "dsgd"
KEYS = {"algorithm": ALGORITHM, "topology": TOPOLOGY, "lr": RATE}
"""The environment variable for each key of a variant's mapping."""
_CHECKS: dict[str, Callable[[Any], object]] = {
    "algorithm": check_algorithm,
    "topology": check_topology,
    "lr": lambda value: parse_rate(str(value)),
}
_LABEL = re.compile(r"\s*([^={}\[\]:]+?)\s*=(.*)", re.DOTALL)


@dataclass(frozen=True)
class Variant:
    """One way to run the script.

    Args:
        name: the variant's name in tables.
        variables: environment variables that `decentral.wrap` reads, or the observer of a script's own DDP.
    """

    name: str
    variables: Mapping[str, str]


def parse_variant(text: str) -> Variant:
    """Parse `script`, an algorithm, or `NAME=VALUE`.

    VALUE is an algorithm, as a name or a mapping, or a mapping with `algorithm`, `topology` and `lr`.

    Raises:
        ConfigError: the value is not YAML, or has an unknown name or option.
    """
    labeled = _LABEL.fullmatch(text)
    name, value_text = (labeled[1], labeled[2]) if labeled else (text.strip(), text)
    if value_text.strip() == SCRIPT:
        return Variant(name, {})
    try:
        value, _ = parse_yaml(value_text)
        variables = _to_variables(value)
    except (RefusedError, ConfigError) as error:
        raise ConfigError(f"--variant {one_line(text)}: {error}") from error
    return Variant(name, variables)


def _to_variables(value: Any) -> dict[str, str]:
    """Check the parsed value of a variant, and return the environment variables that select it."""
    if not isinstance(value, dict) or "name" in value:
        value = {"algorithm": value}
    if not value:
        raise ConfigError("found nothing; required: an algorithm, or a mapping with algorithm, topology or lr")
    for key, setting in value.items():
        if key not in KEYS:
            raise ConfigError(f"{key}: unknown key{suggest_name(key, KEYS, loosely=True)}")
        _CHECKS[key](setting)
    return {KEYS[key]: _format(setting) for key, setting in value.items()}


def _format(value: Any) -> str:
    """Format a value as YAML on one line."""
    return value if isinstance(value, str) else json.dumps(value)


def parse_variants(texts: Sequence[str]) -> list[Variant]:
    """Parse the variants of a comparison.

    Raises:
        ConfigError: a variant is invalid, or two variants have the same name.
    """
    variants = [parse_variant(text) for text in texts]
    names = [variant.name for variant in variants]
    if repeated := next((name for name in names if names.count(name) > 1), None):
        raise ConfigError(
            f"--variant: found {repeated!r} twice; give the variants names, as in --variant 'short={{name: dsgd, "
            "every: 4}'"
        )
    return variants


def choose_variants(method: str, graph: GraphName = None) -> list[Variant]:
    """Return the default variants to compare with a script: DDP and D-SGD, except the one that it uses itself.

    Args:
        method: the script's own method as `decentral.wrap` describes it; empty if it is not known.
        graph: the topology whose edges are the only links, if there is one. `tree-allreduce` then takes DDP's place.
    """
    variants = [Variant(DDP, {ALGORITHM: DDP})]
    if graph is not None:
        variants = [_build_trees(TREES_FOR_DDP, graph, bits=DDP_BITS), _build_trees(TREES, graph)]
    variants.append(Variant(DSGD, {ALGORITHM: DSGD}))
    return [variant for variant in variants if variant.name != name_default_variant(method)]


def name_default_variant(method: str) -> str | None:
    """Return the name of the default variant that trains by a method, given as `decentral.wrap` describes it."""
    options = read_options(method)
    name = options.pop("name")
    if name == "TreeAllReduce" and options.get("bits") == DDP_BITS:
        return TREES_FOR_DDP
    if name == "TreeAllReduce" and not options:
        return TREES
    return {"DDP": DDP, "DSGD": DSGD}.get(name)


def choose_ddp_variants(method: str) -> list[Variant]:
    """Return the default variant for a script that builds its own DDP: with the hook if it has none, else without."""
    if name_default_variant(method) == DDP:
        return [Variant(f"{TREES} bits=auto", {ALGORITHM: _format({"name": TREES, "bits": "auto"})})]
    return [Variant(DDP, {ALGORITHM: DDP})]


def _build_trees(name: str, graph: GraphName, **options: int) -> Variant:
    return Variant(name, {ALGORITHM: _format({"name": TREES, **options}), TOPOLOGY: json.dumps(graph)})


def parse_rates(text: str | None) -> list[str]:
    """Parse learning rates such as `0.03,0.1,0.3`, or factors such as `x0.3,x1,x3`; None gives an empty list.

    Raises:
        ConfigError: the text has no rates, or a part is not a learning rate.
    """
    rates = [] if text is None else [part.strip() for part in text.split(",") if part.strip()]
    if text is not None and not rates:
        raise ConfigError("--lr without a learning rate; give one or more, such as 0.03,0.1,0.3")
    for rate in rates:
        try:
            parse_rate(rate)
        except ConfigError as error:
            raise ConfigError(f"--lr: {error}") from error
    return rates


def check_environment() -> None:
    """Raise ConfigError if a variable is set that would change all variants."""
    if variable := next((name for name in KEYS.values() if os.environ.get(name)), None):
        raise ConfigError(
            f"found {variable}={os.environ[variable]}, which would change every variant; unset it, and use --variant"
        )
