"""Errors that refuse methods of an experiment, with the methods that would fit a graph in their place."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from decentral.errors import ConfigError

if TYPE_CHECKING:  # `decentral --help` imports this module, and must not wait for pydantic
    from decentral.config.section import KeyPath

LISTED_METHODS = 10
"""Number of fitting methods that a message names; the document of `--json` has all."""


@dataclass(frozen=True)
class FittingMethods:
    """The methods of the registry that run on a graph with their default options."""

    graph: str
    names: tuple[str, ...]

    def __str__(self) -> str:
        listed = ", ".join(self.names[:LISTED_METHODS]) or "none"
        if len(self.names) > LISTED_METHODS:
            listed += f" and {len(self.names) - LISTED_METHODS} more, which `decentral check --json` lists"
        return f"methods that fit {self.graph}: {listed}"


class UnfitGraphError(ConfigError):
    """A method does not run on its graph.

    Args:
        reason: what was found, what is required, what to do.
    """

    def __init__(self, reason: str, at: "KeyPath | None", fitting: FittingMethods) -> None:
        super().__init__(f"{reason}; {fitting}", at)
        self.reason = reason
        self.fitting = fitting


@dataclass(frozen=True)
class Refusal:
    """One reason for which methods of an experiment cannot run.

    Attributes: labels: of the refused methods. at: key path of the invalid value; None if it has none, or the reason
    begins with it. fitting: None unless the methods cannot run for their graph.
    """

    labels: tuple[str, ...]
    reason: str
    at: "KeyPath | None"
    fitting: FittingMethods | None

    def to_document(self) -> dict[str, object]:
        """Return the refusal for `--json`."""
        fitting = None if self.fitting is None else list(self.fitting.names)
        return {"methods": list(self.labels), "reason": self.reason, "fitting_methods": fitting}


class RefusedMethodsError(ConfigError):
    """Methods of an experiment cannot run. The message is one line for one reason, and otherwise has a line for each.

    Args:
        remark: ends the message.
    """

    def __init__(self, refusals: Sequence[Refusal], remark: str = "") -> None:
        if len(refusals) == 1:
            super().__init__(_format_one(refusals[0], remark), refusals[0].at)
        else:
            super().__init__(_format_several(refusals, remark))
        self.refusals = refusals
        self.remark = remark

    @classmethod
    def from_errors(cls, errors: Sequence[tuple[str, ConfigError]]) -> "RefusedMethodsError":
        """Join errors, each with the label of its method; methods with the same error share a refusal."""
        labels: dict[Refusal, list[str]] = {}
        for label, error in errors:
            if isinstance(error, UnfitGraphError):
                refusal = Refusal((), error.reason, error.at, error.fitting)
            else:
                refusal = Refusal((), str(error), error.at, None)
            labels.setdefault(refusal, []).append(label)
        joined = cls([replace(refusal, labels=tuple(dict.fromkeys(names))) for refusal, names in labels.items()])
        joined.echo = all(error.echo for _, error in errors)
        return joined

    def locate(self, error_at: Callable[["KeyPath", str], ConfigError]) -> "RefusedMethodsError":
        """Return the error with a position in front of each reason; `error_at` is that of the experiment's document."""
        refusals = list(self.refusals)
        for index, refusal in enumerate(refusals):
            if refusal.at is not None:
                refusals[index] = replace(refusal, reason=str(error_at(refusal.at, refusal.reason)), at=None)
        located = RefusedMethodsError(refusals, self.remark)
        located.echo = self.echo
        return located


def _format_one(refusal: Refusal, remark: str) -> str:
    line = refusal.reason if refusal.fitting is None else f"{refusal.reason}; {refusal.fitting}"
    return f"{line} ({remark})" if remark else line


def _format_several(refusals: Sequence[Refusal], remark: str) -> str:
    """Format a list of refusals, in which the methods that fit a graph follow all refusals for that graph."""
    count = len({label for refusal in refusals for label in refusal.labels})
    heading = f"{count} methods cannot run" if count > 1 else "1 method cannot run"
    lines = [f"{heading} ({remark}):" if remark else f"{heading}:"]
    for fitting in dict.fromkeys(refusal.fitting for refusal in refusals):
        for refusal in refusals:
            if refusal.fitting == fitting:
                lines += [f"  {', '.join(refusal.labels)}", f"    {refusal.reason}"]
        if fitting is not None:
            lines.append(f"  -> {fitting}")
    return "\n".join(lines)
