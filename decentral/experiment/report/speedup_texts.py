"""The speed-up over the best centralized baseline in words, for tables and for the first sentence of a report."""

from decentral.experiment.report.missing_values import NOT_REACHED, describe_missing
from decentral.experiment.report.quantities import format_ends, format_value, in_times, to_printable
from decentral.experiment.results.comparison import MethodResult, Speedup
from decentral.experiment.results.paired_ratio import CONFIDENCE, FEWEST_PAIRS

NOTE = (
    f"Speed-ups are over the fastest centralized method at the same seeds, with the {CONFIDENCE:.0%} confidence "
    f"interval of their median; it takes {FEWEST_PAIRS} seeds to show a difference."
)


def describe_interval(method: MethodResult) -> str:
    """Return the text under a speed-up, such as `1.90 – 2.75`; empty for the baseline itself and without a speed-up."""
    speedup = method.speedup
    if speedup is None or speedup.over == method.name or method.speedup_vs_best is None:
        return ""
    if speedup.pairs < FEWEST_PAIRS:
        return "too few seeds"
    interval = _format_interval(speedup)
    return interval if speedup.finding != "no difference shown" else f"{interval}\n{speedup.finding}"


def describe_missing_speedup(method: MethodResult) -> str:
    """Say who missed the target, this method or the baseline."""
    if method.speedup is None or method.seconds_to_target is None:
        return describe_missing(method, "seconds_to_target")
    return f"{to_printable(method.speedup.over)} {NOT_REACHED}"


def describe_speedup(method: MethodResult) -> str:
    """Compare a method that reached the target with the best baseline, which did so too, in one clause."""
    speedup = method.speedup
    if speedup is None or speedup.median is None:
        raise ValueError(f"{method.name} has no speed-up")
    rival = f"the best centralized method, {to_printable(speedup.over)}"
    times = f"{format_value(in_times, speedup.median)} as fast as {rival}"
    if speedup.pairs < FEWEST_PAIRS:
        return f"{times}, but {speedup.pairs} seeds are too few to show a difference; it takes {FEWEST_PAIRS}"
    interval = f"({CONFIDENCE:.0%} interval: {_format_interval(speedup)})"
    if speedup.finding == "no difference shown":
        return f"no difference shown to {rival}: {format_value(in_times, speedup.median)} as fast {interval}"
    return f"{times} {interval}"


def _format_interval(speedup: Speedup) -> str:
    ends = [end for end in (speedup.low, speedup.high) if end is not None]
    return format_ends(in_times, ends) if len(ends) == 2 else f"more than {format_value(in_times, ends[0])}"
