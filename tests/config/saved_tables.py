"""The ways in which people and programs save one table."""

import csv
import io
import re
from collections.abc import Callable


def quote_all(text: str) -> str:
    quoted = io.StringIO()
    csv.writer(quoted, quoting=csv.QUOTE_ALL).writerows(csv.reader(text.splitlines()))
    return quoted.getvalue()


def to_german(text: str) -> str:
    return text.replace(",", ";").replace("50.5", "50,5").replace("1.9", "1,9").replace("1900", "1.900")


WAYS_TO_SAVE: dict[str, Callable[[str], str]] = {
    "as it is": str,
    "on Windows": lambda text: "\ufeff" + text.replace("\n", "\r\n"),
    "tabs": lambda text: text.replace(",", "\t"),
    "bars": lambda text: text.replace(",", " | "),
    "quoted": quote_all,
    "thousands": lambda text: quote_all(text).replace("1900", "1,900"),
    "German": to_german,
    "declared separator": lambda text: "sep=;\n" + to_german(text),
    "empty rows": lambda text: "\n" + text.replace("\n", "\n,,\n\n"),
    "separators at the ends": lambda text: text.replace("\n", ",,\n"),
    "a margin": lambda text: re.sub("(?m)^", ",", text),
    "titles": lambda text: f"Links of 2024\nMeasured by Ann, Bob; and Eve\n\n{text}\nSource: our own runs",
    "a comment": lambda text: f"# from a, to b\n{text}",
    "lower case": str.lower,
    "upper case": str.upper,
}
