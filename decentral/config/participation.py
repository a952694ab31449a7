"""The section `participation:`: which nodes take part in a round."""

from pathlib import Path
from typing import Any

from pydantic import BeforeValidator, Field

from decentral.config.section import Section


class Participation(Section):
    """Partial participation: absent nodes neither compute nor send.

    A plain number means `fraction`, and a plain path `trace`.
    """

    fraction: float = Field(1.0, gt=0, le=1)
    """Fraction of all nodes that each draw samples, among those that are available."""
    trace: Path | None = None
    """Table with a row per draw and a column per node: 1 if it is available, else 0. The table repeats."""
    every: int | None = Field(None, ge=1)
    """Rounds between draws: a multiple of the method's `every`, which is the default."""

    @property
    def is_full(self) -> bool:
        """Whether all nodes take part in every round."""
        return self.fraction == 1 and self.trace is None

    def describe(self) -> str:
        """Describe the section for labels, such as `10% of night`."""
        share = f"{100 * self.fraction:g}%" if self.fraction < 1 else ""
        words = " of ".join(filter(None, [share, self.trace.stem if self.trace else ""]))
        return f"{words} for {self.every}" if self.every else words


def _expand(raw: Any) -> Any:
    if isinstance(raw, str) and not raw.endswith("%"):
        return {"trace": raw}
    return {"fraction": raw} if isinstance(raw, int | float | str) else raw


ParticipationShorthand = BeforeValidator(_expand)
"""Validator that reads a plain number as the fraction, and a plain text as the trace."""
