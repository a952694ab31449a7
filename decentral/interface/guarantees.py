"""What the parts of a run guarantee and need, and the one comparison of both.

Parts are a method's update rule, mixer, timing and compression, a method that wraps it, and settings such as `survive`.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Flag, auto
from itertools import permutations

from decentral.config.section import KeyPath
from decentral.errors import ConfigError


class Guarantee(Flag):
    """What one part of a method may need of all others.

    A mixer may guarantee `ROUNDS` (it is synchronous), `LINEAR`, `KEPT_MEAN` (of all models), `EXTRA_GOSSIP` (its state
    stays valid under that), `ABSENCE` (nodes may skip rounds) and `SURVIVAL`. Join them with `|`.
    """

    ROUNDS = auto()
    LINEAR = auto()
    KEPT_MEAN = auto()
    WHOLE_MODELS = auto()
    ROUNDING = auto()
    ERROR_FEEDBACK = auto()
    EXTRA_GOSSIP = auto()
    ABSENCE = auto()
    SURVIVAL = auto()
    OWN_RATES = auto()
    SIZE_AGREEMENT = auto()
    BATCH_GROWTH = auto()
    SAMPLE_ORDER = auto()
    NEW_NEIGHBORS = auto()


NOTHING = Guarantee(0)
EVERYTHING = ~NOTHING

WORDS = {
    Guarantee.ROUNDS: ("synchronous rounds", "is asynchronous"),
    Guarantee.LINEAR: ("linear mixing", "is not linear"),
    Guarantee.KEPT_MEAN: ("mixing that preserves the mean of all models", "may change it"),
    Guarantee.WHOLE_MODELS: ("weighted means of the neighbors' whole models", "takes none"),
    Guarantee.ROUNDING: ("a gossip operator that can round its messages", "cannot"),
    Guarantee.ERROR_FEEDBACK: ("error feedback", "has none, so the compression error would be lost"),
    Guarantee.EXTRA_GOSSIP: ("a state that stays valid under extra gossip", "does not guarantee that"),
    Guarantee.ABSENCE: ("nodes that can skip rounds", "needs every node at all times"),
    Guarantee.SURVIVAL: ("a method that continues when nodes fail", "needs every node"),
    Guarantee.OWN_RATES: ("nodes that may differ in their learning rates", "needs the same learning rate at all nodes"),
    Guarantee.SIZE_AGREEMENT: ("a synchronous exchange with all neighbors", "has none"),
    Guarantee.BATCH_GROWTH: ("minibatches of any size", "chooses the samples of its batches itself"),
    Guarantee.SAMPLE_ORDER: ("a method that trains on the node's minibatches", "chooses its samples itself"),
    Guarantee.NEW_NEIGHBORS: ("a method that accepts new neighbors", "uses only the links that it starts with"),
}
"""What a part needs, and what is said of a part that lacks it and gives no reason."""

Limits = Mapping[Guarantee, str]
"""Why a part does not give a guarantee, each as a predicate, such as "keeps models of earlier rounds"."""


@dataclass(frozen=True)
class Part:
    """A part of a run, as `check_parts` sees it.

    Args:
        name: for messages.
        remedy: what to do if this part's needs are not met.
        at: key path of the part.
        if_exact: returns what the part would guarantee with exact mixing; called for a refusal only.
    """

    name: str
    guarantees: Guarantee = EVERYTHING
    needs: Guarantee = NOTHING
    limits: Limits = field(default_factory=dict)
    remedy: str = "omit one of them"
    at: KeyPath | None = None
    if_exact: Callable[[], Guarantee] = lambda: NOTHING


def check_parts(*parts: Part) -> None:
    """Raise ConfigError if a part needs what another one does not guarantee.

    Example:
        >>> check_parts(Part("survive", needs=Guarantee.SURVIVAL), method.to_part("dsgd"))
    """
    for part, other in permutations(parts, 2):
        for missing in part.needs & ~other.guarantees:
            need, lack = WORDS[missing]
            reason = other.limits.get(missing, lack)
            remedy = "use `mixer: exact` without compression" if part.needs in other.if_exact() else part.remedy
            raise ConfigError(f"{part.name} needs {need}, but {other.name} {reason}; {remedy}", part.at or other.at)
