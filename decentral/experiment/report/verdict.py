"""A verdict: the answer to an experiment's question, and the caveats that go with it.

`headline.py` builds that of a comparison, and `sweep_verdict.py` that of many. A terminal shows at most `MOST_LINES`
lines. The last one says if nothing was tuned or only one side has momentum, and names the topics of the other caveats.
The report and `--json` have all of it.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from textwrap import wrap
from typing import NamedTuple

from decentral.experiment.report.console import PIPE_WIDTH

MOST_LINES = 4
UNTUNED = "untuned"
MOMENTUM = "momentum"
_SPELLED_OUT = {UNTUNED: "Nothing was tuned here.", MOMENTUM: "Only one side has momentum."}
"""The caveats that may explain a whole gain, by their topic."""
_UNBROKEN_DASH = "\N{NO-BREAK SPACE}–\N{NO-BREAK SPACE}"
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
        has_winner: whether a sentence says that one method is better than another.
    """

    sentences: Sequence[str]
    caveats: Sequence[Caveat] = ()
    names: Sequence[str] = ()
    optional: Sequence[str] = ()
    has_winner: bool = False

    @property
    def answer(self) -> str:
        """The sentences as one paragraph."""
        return " ".join(self.sentences)

    def to_document(self) -> dict[str, str | list[str]]:
        """Return the keys `verdict` and `caveats` of a command's JSON document."""
        return {"verdict": self.answer, "caveats": [caveat.text for caveat in self.caveats]}

    def format_lines(self) -> list[str]:
        """Return at most `MOST_LINES` lines of `PIPE_WIDTH` characters; the last sums up any caveats."""
        if not self.caveats:
            return self._fit_answer(MOST_LINES)
        return [*self._fit_answer(MOST_LINES - 1), self._summarize_caveats()]

    def _summarize_caveats(self) -> str:
        topics = dict.fromkeys(caveat.topic for caveat in self.caveats)
        spelled_out = [sentence for topic, sentence in _SPELLED_OUT.items() if topic in topics]
        others = ", ".join(topic for topic in topics if topic not in _SPELLED_OUT)
        line = " ".join([*spelled_out, f"Caveats in the report: {others}."] if others else spelled_out)
        return line if len(line) <= PIPE_WIDTH else " ".join([*spelled_out, "The report has more caveats."])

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
    lines = wrap(text.replace(" – ", _UNBROKEN_DASH), PIPE_WIDTH, break_on_hyphens=False)
    return [line.replace(_UNBROKEN_DASH, " – ") for line in lines]
