"""Seeded draws of methods with other parts than their paper's."""

from dataclasses import fields
from functools import cache
from random import Random
from typing import Any, get_args

from decentral.algorithms.gossip.gossip import Order
from decentral.algorithms.mixers.grouped import GroupExchange
from decentral.config.registry import METHODS, MIXERS, class_of
from decentral.errors import ConfigError
from decentral.experiment.preparation.prepared_run import PreparedRun
from tests.algorithms.laws.methods import build_settings, prepare_run

Section = dict[str, Any]

COMPRESSIONS: list[Any] = [
    "none",
    "bf16",
    "fp16",
    "sign",
    {"name": "top-k", "fraction": 0.3},
    {"name": "qsgd", "unbiased": False},
]
CHOICES: dict[str, list[Any]] = {
    "every": [1, 2, 3],
    "order": [*get_args(Order)],
    "between": [*get_args(GroupExchange)],
    "group": [2, 3],
    "average": ["exact", "none"],
}
"""Values of the options that are drawn for each method that has them."""
REQUIRED: dict[str, Section] = {"ringmaster": {"drop_after": 9}, "fedfix": {"every_s": 0.05}, "fedbuff": {"buffer": 2}}
"""Options without which a hub would not run, or not update in so few steps."""


def list_options(name: str) -> set[str]:
    return set() if name == "ddp" else {option.name for option in fields(class_of(name))}


WITH_ANY_MIXER = [name for name in METHODS if "mixer" in list_options(name)]
WITHOUT_ROUNDS = [
    name
    for name in METHODS
    if "compression" in list_options(name) and (class_of(name).is_asynchronous or class_of(name).passes_tokens)
]
"""Tokens and asynchronous methods, which have 16-bit messages."""


def draw(name: str, mixer: str | None, compression: Any, seed: int = 0) -> Section:
    """Return a method's section with these parts, and with a drawn timing."""
    random, options = Random(f"{name} {mixer} {compression} {seed}"), list_options(name)
    section = {"name": name, "compression": compression, **({"mixer": mixer} if mixer else {})}
    section |= REQUIRED.get(name, {})
    if name == "gasloc":  # whose default diverges with a mixer that lags, as its warning says
        section["outer_momentum"] = 0.5
    section |= {key: random.choice(values) for key, values in CHOICES.items() if key in options}
    if section.get("order") == "combine-then-adapt" and "mixer" in options and random.random() < 0.5:
        del section["order"]  # which few methods take
    return section | ({"consensus_step": 0.4} if mixer == "public-copies" else {})


def choose_topology(section: Section) -> str:
    """Return a graph of three nodes in a row, with a hub in the middle."""
    return "star" if class_of(section["name"]).has_idle_hub else "path"


def build_combination(section: Section, **settings: Any) -> dict[str, Any]:
    """Return the keys of a short experiment with a section, on three nodes or on two groups."""
    keys = build_settings(section["name"], algorithm=section, clock={"gradient_s": 1.0})
    keys |= {"topology": choose_topology(section)}
    keys |= {"nodes": 2 * section["group"], "topology": "complete"} if "group" in section else {}
    return keys | settings


def prepare_or_refuse(section: Section) -> PreparedRun | str:
    """Return the run of a section, or the message that refuses it."""
    try:
        return prepare_run(build_combination(section))
    except ConfigError as error:
        return str(error)


@cache
def draw_all() -> list[Section]:
    """Return a section for each method, mixer and compression, in a seeded order."""
    pairs = [(name, mixer) for name in WITH_ANY_MIXER for mixer in MIXERS] + [(name, None) for name in WITHOUT_ROUNDS]
    sections = [draw(name, mixer, compression) for name, mixer in pairs for compression in COMPRESSIONS]
    return Random(0).sample(sections, len(sections))


def describe(section: Section) -> str:
    """Return the values of a section, for a test's name."""
    return " ".join(str(value.get("name", "") if isinstance(value, dict) else value) for value in section.values())
