"""Learning-rate schedules: sections of `optimizer:` that are functions of the round alone, without state to save."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from math import cos, pi
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field, PrivateAttr

from decentral.config.section import ByName, NameShorthand, Section


class Rate(Section, ABC):
    """A factor on the learning rate, as a function of the round."""

    warmup: int = Field(0, ge=0)
    """Number of warm-up rounds w. They use 1/w, 2/w, ... of the scheduled learning rate."""
    warmup_from: float | None = Field(None, gt=0)
    """Learning rate at which the warm-up starts (Goyal et al. 2017)."""

    def factor(self, round: int, rounds: int, lr: float = 1.0) -> float:
        """Return the factor on `lr` in a round, 0, 1, 2, ..., of an experiment with `rounds` rounds."""
        scheduled = self._after_warmup(round, rounds)
        if round >= self.warmup:
            return scheduled
        if self.warmup_from is None:
            return scheduled * ((round + 1) / self.warmup)
        first = min(self.warmup_from / lr, scheduled)  # tuning may try rates below it
        return first + (scheduled - first) * round / self.warmup

    @property
    def fingerprint(self) -> int:
        """Checksum of the factors that come from a file; 0 if there are none."""
        return 0

    def _after_warmup(self, round: int, rounds: int) -> float:  # noqa: ARG002  other schedules need them
        return 1.0


class Constant(Rate):
    """A constant learning rate after the warm-up."""

    name: Literal["constant"] = "constant"


class Warmup(Rate):
    """The learning rate rises linearly to `lr`, and stays there."""

    name: Literal["warmup"]
    warmup: int = Field(100, ge=1)
    """Number of warm-up rounds."""


class Step(Rate):
    """The learning rate drops by a factor at given rounds."""

    name: Literal["step"]
    at: list[Annotated[int, Field(ge=1)]] = Field(min_length=1)
    """Numbers of completed rounds after which the learning rate drops."""
    by: float = Field(0.1, gt=0, lt=1)
    """Factor on the learning rate at each drop."""

    def _after_warmup(self, round: int, rounds: int) -> float:  # noqa: ARG002  as the others
        return float(self.by ** sum(round >= drop for drop in self.at))


class Inverse(Rate):
    """The learning rate decays as 1/t, as strongly convex problems need: in round t it is lr * offset / (offset +
    t)."""

    name: Literal["inverse"]
    offset: float = Field(gt=0)
    """Round in which the learning rate has halved. A paper's a / (t + b) is `offset: b` with `lr: a / b`."""

    def _after_warmup(self, round: int, rounds: int) -> float:  # noqa: ARG002  as the others
        return self.offset / (self.offset + round)


class Falling(Rate):
    """The learning rate decays from `lr` to `final` times `lr`."""

    rounds: int | None = Field(None, ge=1)
    """Rounds of the decay; by default all. Later rounds keep the final value."""
    final: float = Field(0.0, ge=0, le=1)
    """Final learning rate, as a fraction of `lr`."""

    def _after_warmup(self, round: int, rounds: int) -> float:
        done = min(1.0, round / (self.rounds or rounds))
        return self.final + (1 - self.final) * self._left(done)

    @abstractmethod
    def _left(self, done: float) -> float:
        """Return the remaining share of the fall, from 1 to 0, after this share of the rounds."""


class Cosine(Falling):
    """Cosine decay of the learning rate (Loshchilov and Hutter 2017)."""

    name: Literal["cosine"]

    def _left(self, done: float) -> float:
        return (1 + cos(pi * done)) / 2


class Linear(Falling):
    """Linear decay of the learning rate."""

    name: Literal["linear"]

    def _left(self, done: float) -> float:
        return 1 - done


class Refined(Rate):
    """Factors that `decentral explain FILE --refine` wrote. A plain path means this section."""

    name: Literal["refined"]
    file: str = Field(min_length=1)
    """Text file with one factor on `lr` on each line."""
    rounds: int | None = Field(None, ge=1)
    """Rounds to which the factors are stretched; by default all. Later rounds keep the last factor."""
    _interpolate: Callable[[int, int], float] | None = PrivateAttr(default=None)
    _fingerprint: int = PrivateAttr(default=0)

    def with_factors(self, interpolate: Callable[[int, int], float], fingerprint: int) -> "Refined":
        """Return the section with what its file holds: the factor by round and number of rounds, and a checksum."""
        read = self.model_copy()
        read._interpolate, read._fingerprint = interpolate, fingerprint
        return read

    @property
    def fingerprint(self) -> int:
        return self._fingerprint

    def _after_warmup(self, round: int, rounds: int) -> float:
        assert self._interpolate is not None, "the file was not read"
        return self._interpolate(round, self.rounds or rounds)


def _expand_path(raw: Any) -> Any:
    """Read a path in place of the name; `-s` moves a plain string to `name` when it adds a key."""
    name = raw.get("name") if isinstance(raw, dict) and "file" not in raw else None
    return {**raw, "name": "refined", "file": name} if isinstance(name, str) and {".", "/"} & {*name} else raw


LearningRate = Annotated[
    Constant | Warmup | Step | Inverse | Cosine | Linear | Refined, ByName, BeforeValidator(_expand_path), NameShorthand
]


def needs_rounds(rate: LearningRate) -> bool:
    """Return whether the rate depends on the experiment's number of rounds."""
    return isinstance(rate, Falling | Refined) and rate.rounds is None
