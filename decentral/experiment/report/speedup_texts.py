"""The speed-up over the best centralized baseline in words, for tables and for the first sentence of a report."""

from decentral.experiment.report.missing_values import NOT_REACHED, describe_missing
from decentral.experiment.report.quantities import (
    format_ends,
    format_name,
    format_value,
    in_share,
    in_times,
)
from decentral.experiment.results.method_result import MethodResult, Speedup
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
        return f"too few {method.run_kind}s"
    interval = format_interval(speedup)
    return interval if speedup.finding != "no difference shown" else f"{interval}\n{speedup.finding}"


def describe_efficiency_interval(method: MethodResult) -> str:
    """Return the text under an efficiency; empty for the limit itself, and for too few seeds."""
    ratio = method.over_limit
    if ratio is None or ratio.over == method.name or method.efficiency is None or ratio.pairs < FEWEST_PAIRS:
        return ""
    return format_ends(in_share, [end for end in (ratio.low, ratio.high) if end is not None])


def describe_missing_speedup(method: MethodResult) -> str:
    """Return the text in place of a missing speed-up: whether the method or the baseline missed the target."""
    if method.speedup is None and method.has_arrived:
        return ""
    if method.speedup is None or not method.has_arrived:
        return describe_missing(method, "seconds_to_target")
    return f"{format_name(method.speedup.over)} {NOT_REACHED}"


def describe_speedup(method: MethodResult, leads_with_finding: bool = True) -> str:
    """Return a clause such as `2.10x as fast as the best centralized method, ddp`, with the confidence interval.

    Args:
        leads_with_finding: whether `no difference shown`, if that is the finding, begins the clause or ends it.

    Raises:
        ValueError: the method has no median speed-up.
    """
    speedup = method.speedup
    if speedup is None or speedup.median is None:
        raise ValueError(f"{method.name} has no speed-up")
    baseline = f"the best centralized method, {format_name(speedup.over)}"
    times = f"{format_value(in_times, speedup.median)} as fast as {baseline}"
    if speedup.pairs < FEWEST_PAIRS:
        seeds = "1 seed is" if speedup.pairs == 1 else f"{speedup.pairs} seeds are"
        return f"{times}, but {seeds} too few to show a difference; it takes {FEWEST_PAIRS}"
    interval = f"({CONFIDENCE:.0%} interval: {format_interval(speedup)})"
    if speedup.finding == "no difference shown" and not leads_with_finding:
        return f"{times} {interval}: no difference shown"
    if speedup.finding == "no difference shown":
        return f"no difference shown to {baseline}: {format_value(in_times, speedup.median)} as fast {interval}"
    return f"{times} {interval}"


def format_interval(speedup: Speedup) -> str:
    """Format the interval of a speed-up that has enough pairs for one."""
    ends = [end for end in (speedup.low, speedup.high) if end is not None]
    return format_ends(in_times, ends) if len(ends) == 2 else f"more than {format_value(in_times, ends[0])}"
