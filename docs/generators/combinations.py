"""The tables of docs/reference/combinations.md, from planning a run of each combination."""

import re
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from decentral.config.registry import METHODS, MIXERS, class_of
from decentral.config.resolved_methods import NO_PAPER, resolve_methods
from decentral.errors import ConfigError
from decentral.experiment.api.settings import load
from decentral.experiment.preparation.prepared_run import _plan_method, build_local_optimizer
from decentral.interface.guarantees import Guarantee
from tests.algorithms.laws.methods import build_settings

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "combinations.md"
GENERATED = re.compile(r"(<!-- generated: (\w+) -->\n).*?(<!-- end -->\n)", re.DOTALL)

Settings = dict[str, Any]

ANY_GRAPH_RULE = {"name": "geometric-median", "f": 0}
"""A robust rule that accepts a method even if its graph has few neighbors per node."""

FURTHER_KEYS: dict[str, Callable[[Any], Settings]] = {
    "[`survive`](../guides/fault-tolerance.md)": lambda _: {"transport": {"survive": True}},
    "[`participation`](../guides/federated.md)": lambda _: {"participation": 0.5},
    "in [`robust`](../guides/byzantine.md)": lambda of: {
        "algorithm": {"name": "robust", "of": of, "aggregation": ANY_GRAPH_RULE, "check_agreement": False}
    },
    "in [`consensus-control`](methods/gossip.md#consensus-control)": lambda of: {
        "algorithm": {"name": "consensus-control", "of": of, "target": 1}
    },
}
"""The columns of the table of settings: keys of an experiment, from its section `algorithm`."""

VARIANTS: dict[str, list[Settings]] = {
    "dsgd": [{"compression": "bf16"}],
    "qg-dsgdm": [{"compression": "sign"}, {"mixer": "pairwise"}],
    "hierarchical": [{"mixer": "pairwise"}],
    "slowmo": [{"average": "none"}],
}
"""Options that change what a method guarantees, and so get entries of their own."""


def choose_settings(name: str, options: Mapping[str, Any]) -> Settings:
    """Return the keys of an experiment with this method."""
    settings = build_settings(name, nodes=8)
    section = settings["algorithm"]
    if "mixer" in options and class_of(options["mixer"]).is_asynchronous:
        settings["clock"] = {"gradient_s": 1.0}
    return settings | {"algorithm": ({"name": section} if isinstance(section, str) else section) | dict(options)}


def plan(settings: Settings) -> tuple[Any, str]:
    """Return the method of an experiment and its label; raise ConfigError if its parts do not fit."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        experiment = load(settings).experiment
        method = resolve_methods(experiment)[0]
        return _plan_method(experiment, method, build_local_optimizer(method, experiment), 0).algorithm, method.label


def describe_mixer(name: str, options: Mapping[str, Any], mixer: str) -> str:
    """Return whether a method with a mixer is published, runs without a paper, or is not supported."""
    kind = class_of(mixer)
    if Guarantee.ERROR_FEEDBACK in kind.guarantees:
        options = {**options, "compression": "sign"}
    elif Guarantee.ROUNDING in kind.guarantees and not kind.is_asynchronous:
        options = {**options, "compression": "bf16"}
    for chosen in (options, {**options, "mixer": mixer}):  # a method's own mixer needs no name
        try:
            method, label = plan(choose_settings(name, chosen) | {"topology": "ring"})
        except ConfigError:
            continue
        if type(getattr(method.parts[1], "inner", method.parts[1])) is kind:
            return "no paper" if NO_PAPER in label else "published"
    return "no"


def is_accepted(settings: Settings) -> bool:
    try:
        plan(settings)
    except ConfigError:
        return False
    return True


def name_entry(name: str, options: Mapping[str, Any]) -> str:
    return " with ".join([f"`{name}`", *(f"`{key}: {value}`" for key, value in options.items())])


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    first, *others = (f"| {' | '.join(row)} |\n" for row in (header, *rows))
    return "".join([first, "|---" * len(header) + "|\n", *others])


def build_table_of_mixers() -> str:
    """One row for each method that has the option `mixer`."""
    rows = [
        [name_entry(name, options), *(describe_mixer(name, options, mixer) for mixer in MIXERS)]
        for name in METHODS
        if hasattr(class_of(name), "mixer")
        for options in ({}, *VARIANTS.get(name, ()))
        if not options.keys() & {"mixer", "compression"}
    ]
    return format_table(["method", *(f"`{mixer}`" for mixer in MIXERS)], rows)


def build_table_of_settings() -> str:
    """One row for all methods that accept the same settings."""
    entries: dict[tuple[bool, ...], list[str]] = {}
    for name in METHODS:
        for options in ({}, *VARIANTS.get(name, ())):
            settings = choose_settings(name, options)
            plan(settings)  # so that a rejection below is due to the further key
            answers = tuple(is_accepted(settings | keys(settings["algorithm"])) for keys in FURTHER_KEYS.values())
            entries.setdefault(answers, []).append(name_entry(name, options))
    rows = [
        [", ".join(names), *("yes" if answer else "no" for answer in answers)]
        for answers, names in sorted(entries.items(), reverse=True)
    ]
    return format_table(["methods", *FURTHER_KEYS], rows)


def build_page() -> str:
    """Return the page with current tables."""
    tables = {"mixers": build_table_of_mixers, "settings": build_table_of_settings}
    return GENERATED.sub(lambda found: f"{found[1]}\n{tables[found[2]]()}\n{found[3]}", PAGE.read_text())
