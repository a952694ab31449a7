"""A verdict: the answer to an experiment's question, and the caveats that go with it.

`headline.py` builds that of a comparison, and `sweep_verdict.py` that of many. A terminal shows at most `MOST_LINES`
lines, which name only the topics of the caveats. The report and `--json` have all of it.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from textwrap import wrap
from typing import NamedTuple

from decentral.experiment.report.console import PIPE_WIDTH

MOST_LINES = 4
_NAME_WIDTHS = (48, 36, 28, 20, 12)
"""Lengths to which names are cut, one after the other, until an answer fits."""


class Caveat(NamedTuple):
    """A limit of an answer: its topic in two or three words, and a text that can be read alone."""

    topic: str
    text: str


@dataclass(frozen=True)
class Verdict:
    """The sentences of an answer, and its caveats.

    Attributes:
        names: the texts of any length in the sentences, such as labels of methods, which a terminal may abbreviate.
        optional: the sentences that a terminal leaves out before it abbreviates names.
    """

    sentences: Sequence[str]
    caveats: Sequence[Caveat] = ()
    names: Sequence[str] = ()
    optional: Sequence[str] = ()

    @property
    def answer(self) -> str:
        """The sentences as one paragraph."""
        return " ".join(self.sentences)

    def to_document(self) -> dict[str, str | list[str]]:
        """Return the keys `verdict` and `caveats` of a command's JSON document."""
        return {"verdict": self.answer, "caveats": [caveat.text for caveat in self.caveats]}

    def format_lines(self) -> list[str]:
        """Return at most `MOST_LINES` lines of `PIPE_WIDTH` characters; the last has the topics of any caveats."""
        if not self.caveats:
            return self._fit_answer(MOST_LINES)
        topics = ", ".join(dict.fromkeys(caveat.topic for caveat in self.caveats))
        last = wrap(f"Caveats in the report: {topics}.", PIPE_WIDTH, max_lines=1, placeholder=" …")
        return [*self._fit_answer(MOST_LINES - 1), *last]

    def _fit_answer(self, line_count: int) -> list[str]:
        """Begin a line with each sentence if there is room; else run them together, omit some, abbreviate names."""
        lines = [line for sentence in self.sentences for line in _wrap(sentence)]
        if len(lines) <= line_count:
            return lines
        short = " ".join(sentence for sentence in self.sentences if sentence not in self.optional)
        for text in (self.answer, short, *(self._abbreviate_names(short, width) for width in _NAME_WIDTHS)):
            if len(lines := _wrap(text)) <= line_count:
                return lines
        return wrap(text, PIPE_WIDTH, max_lines=line_count, placeholder=" …")

    def _abbreviate_names(self, text: str, width: int) -> str:
        """Return a text with the middle of long names left out: their ends tell similar methods apart."""
        for name in sorted(self.names, key=len, reverse=True):
            if len(name) > width:
                text = text.replace(name, f"{name[: width // 2 - 1]}…{name[-(width // 2) :]}")
        return text


def _wrap(text: str) -> list[str]:
    return wrap(text, PIPE_WIDTH, break_on_hyphens=False)
