"""Speed-ups in words, for the cells of tables."""

from decentral.experiment.report.missing_values import NOT_REACHED, describe_missing
from decentral.experiment.report.quantities import (
    format_ends,
    format_name,
    format_value,
    in_share,
    in_times,
)
from decentral.experiment.results.method_result import MethodResult, Speedup
from decentral.experiment.results.paired_ratio import CONFIDENCE, FEWEST_PAIRS, MARGIN

NOTE = (
    f"Below each speed-up is its {CONFIDENCE:.0%} confidence interval, which requires {FEWEST_PAIRS} seeds. A tie "
    "means that no difference is shown."
)


def describe_interval(method: MethodResult, speedup: Speedup | None) -> str:
    """Return the text under a speed-up, such as `1.90 – 2.75`; empty for the baseline itself and without a speed-up."""
    if speedup is None or speedup.over == method.name or speedup.median is None or not method.has_arrived:
        return ""
    if speedup.pairs < FEWEST_PAIRS:
        return f"too few {method.run_kind}s" if len(method.per_seed) > 1 else ""  # the caption names single runs
    interval = _format_interval(speedup)
    if speedup.finding != "no difference shown":
        return interval
    is_tie = (speedup.low or 0.0) <= MARGIN and (speedup.high is None or speedup.high >= 1 / MARGIN)
    return f"{interval}\n{'tie' if is_tie else 'not shown'}"


def describe_efficiency_interval(method: MethodResult) -> str:
    """Return the text under an efficiency; empty for the limit itself, and for too few seeds."""
    ratio = method.over_limit
    if ratio is None or ratio.over == method.name or method.efficiency is None or ratio.pairs < FEWEST_PAIRS:
        return ""
    return format_ends(in_share, [end for end in (ratio.low, ratio.high) if end is not None])


def describe_missing_speedup(method: MethodResult, speedup: Speedup | None) -> str:
    """Return the text in place of a missing speed-up: whether the method or the baseline missed the target."""
    if speedup is None and method.has_arrived:
        return ""
    if speedup is None or not method.has_arrived:
        return describe_missing(method, "seconds_to_target")
    return f"{format_name(speedup.over)} {NOT_REACHED}"


def _format_interval(speedup: Speedup) -> str:
    """Format the interval of a speed-up that has enough pairs for one."""
    ends = [end for end in (speedup.low, speedup.high) if end is not None]
    return format_ends(in_times, ends) if len(ends) == 2 else f"more than {format_value(in_times, ends[0])}"
