"""Formats numbers with their units: bytes, seconds, rates, percentages.

Each `in_...` function is a `QuantityFormat`, which is passed to `format_value` or `format_ends`.
"""

import re
from collections.abc import Callable, Sequence

NONE = "none"
"""Text for a missing number."""

QuantityFormat = Callable[[float], tuple[str, str]]
"""Returns the digits of a value and its unit, such as `("12.3", " MB")`; the unit includes any space before it."""


def in_bytes(value: float) -> tuple[str, str]:
    """Format bytes in a decimal unit, such as `12.3 MB`."""
    scale, unit = byte_unit(value)
    return (f"{value / scale:.1f}" if scale > 1 else f"{value:.0f}"), f" {unit}"


def byte_unit(largest: float) -> tuple[float, str]:
    """Return the decimal unit in which `largest` has one to three digits, as (bytes, name)."""
    for scale, unit in ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")):
        if abs(largest) >= 0.99995 * scale:
            return scale, unit
    return 1.0, "B"


def in_seconds(value: float) -> tuple[str, str]:
    """Format seconds with about three digits, and times below 0.1 s in milliseconds."""
    if value and abs(value) < 0.0995:
        return f"{1e3 * value:.3g}", " ms"
    if abs(value) < 9.995:
        decimals = 2
    elif abs(value) < 99.95:
        decimals = 1
    else:
        decimals = 0
    return f"{value:,.{decimals}f}", " s"


def in_rounds(value: float) -> tuple[str, str]:
    """Format a count, with one decimal if it is not whole, as a median may be."""
    return f"{value:,.0f}" if value == round(value) else f"{value:,.1f}", ""


def in_percent(value: float) -> tuple[str, str]:
    """Format a share as a percentage, such as `95.0%`."""
    return f"{100 * value:.1f}", "%"


def in_loss(value: float) -> tuple[str, str]:
    """Format a loss or another score with four significant digits."""
    return f"{value:.4g}", ""


def in_share(value: float) -> tuple[str, str]:
    """Format a share as a fraction of 1, such as `0.85`."""
    return f"{value:.2f}", ""


def in_times(value: float) -> tuple[str, str]:
    """Format a factor, such as `2.50x`."""
    return f"{value:.2f}" if value < 9.995 else f"{value:,.1f}", "x"


def in_rate(value: float) -> tuple[str, str]:
    """Format a number per second with about three digits, without a unit."""
    return (f"{value:.3g}" if 0 < value < 0.0995 else in_seconds(value)[0]), ""


def format_value(quantity: QuantityFormat, value: float | None, missing: str = NONE) -> str:
    """Format a value with its unit, such as `12.3 MB`; None becomes `missing`."""
    return missing if value is None else "".join(quantity(value))


def format_ends(quantity: QuantityFormat, known: Sequence[float], *, with_unit: bool = False) -> str:
    """Format the range of some values, such as `1.2 – 3.4`.

    A unit that all values share is left out unless `with_unit`, since the median above the range shows it.
    """
    ends = dict.fromkeys([min(known), max(known)])
    units = {quantity(value)[1] for value in known}
    if len(units) > 1:
        return " – ".join(format_value(quantity, end) for end in ends)
    return " – ".join(quantity(end)[0] for end in ends) + (units.pop() if with_unit else "")


def format_tick(value: float, *, percent: bool) -> str:
    """Format a number on an axis without its unit: `2,000`, `0.05`, `3·10⁻⁷`, or `85%`."""
    if percent:
        return f"{100 * value:.4g}%"
    if value == 0 or 1e-3 <= abs(value) < 1e5:
        return f"{value:,.4g}" if abs(value) < 1e4 else f"{value:,.0f}"
    digits, power = f"{value:.0e}".split("e")
    exponent = str(int(power)).translate(str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹"))
    return f"10{exponent}" if digits == "1" else f"{digits}·10{exponent}"


def to_printable(text: str) -> str:
    """Replace control characters, which are invalid in XML and unsafe on a terminal."""
    return "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in text)


_DISPLAYED_FORMS = {
    r"\bawc\b": "overlapped",
    r"\bcta\b": "mixing first",
    r"\btau=(\d+)": r"every \1 rounds",
    r"^all-reduce, free network$": "ideal all-reduce",
}


def format_name(name: str) -> str:
    """Return a method's name for display, with abbreviations such as `awc` spelled out; stored names keep them."""
    for pattern, words in _DISPLAYED_FORMS.items():
        name = re.sub(pattern, words, name)
    return to_printable(name)
