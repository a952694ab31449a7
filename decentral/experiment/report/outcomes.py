"""Puts into words how two methods compare. Each outcome has its interval, and only `Standings` name a winner."""

import math

from decentral.experiment.report.quantities import QuantityFormat, format_ends, format_value, in_times
from decentral.experiment.report.standings import ROUNDS, SECONDS, TIME, Standings
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.paired_ratio import (
    CONFIDENCE,
    FEWEST_PAIRS,
    MARGIN,
    PairedRatio,
    compare_differences,
    compare_runs,
)

COSTS = (TIME.key, SECONDS.key, ROUNDS.key)
"""Measures in which methods are compared by a factor. In all others they are compared by a difference."""


def describe_outcome(standings: Standings, method: MethodResult, rival: MethodResult, name: str) -> str:
    """Return the predicate of a sentence about a method, such as `is 2.10x as fast as ddp (95% CI 1.90 – 2.75)`.

    Args:
        name: the words that name the rival in the sentence.
    """
    lead = _measure_lead(standings, method, rival)
    if lead is None or lead.pairs < FEWEST_PAIRS:
        return f"has too few {method.run_kind}s in common with {name} for a verdict"
    is_cost = standings.column.key in COSTS
    has_won = standings.beats(method, rival)
    if has_won and is_cost and math.isfinite(lead.median):
        unit = " in rounds" if standings.column.key == ROUNDS.key else ""
        return f"is {format_value(in_times, lead.median)} as fast as {name}{unit} ({_format_interval(lead, in_times)})"
    if has_won:
        verb = "beats"
    elif standings.beats(rival, method):
        verb = "is slower than" if is_cost else "is behind"
    elif (lead.low > MARGIN or lead.high < 1 / MARGIN) if is_cost else (lead.low > 0 or lead.high < 0):
        verb = "is not shown to differ from"  # the interval alone would show it, but it is one of many
    else:
        verb = "ties with"
    return f"{verb} {name} ({describe_lead(standings, method, rival, '' if is_cost else 'lead ')})"


def describe_lead(standings: Standings, method: MethodResult, rival: MethodResult, title: str = "lead ") -> str:
    """Return by how much a method is better, such as `lead 1.20x; 95% CI 1.10 – 1.35`, given enough common seeds."""
    lead = _measure_lead(standings, method, rival)
    assert lead is not None
    is_cost = standings.column.key in COSTS
    quantity = in_times if is_cost else standings.column.quantity
    if math.inf in (standings.read_median(method), standings.read_median(rival)) or not math.isfinite(lead.median):
        own, other = (sum(cost is not None for cost in standings.read_costs(each).values()) for each in (method, rival))
        success = "got there" if is_cost else "finished"
        amount = f"{own} of {len(method.per_seed)} {method.run_kind}s {success}, against {other}"
    else:
        amount = f"{title}{format_value(quantity, lead.median)}"
    has_interval = (0 < lead.low < math.inf or 0 < lead.high < math.inf) if is_cost else _has_finite_end(lead)
    return f"{amount}; {_format_interval(lead, quantity)}" if has_interval else amount


def _has_finite_end(lead: PairedRatio) -> bool:
    return math.isfinite(lead.low) or math.isfinite(lead.high)


def _measure_lead(standings: Standings, method: MethodResult, rival: MethodResult) -> PairedRatio | None:
    compare = compare_runs if standings.column.key in COSTS else compare_differences
    return compare(standings.read_costs(method), standings.read_costs(rival))


def _format_interval(lead: PairedRatio, quantity: QuantityFormat) -> str:
    if not math.isfinite(lead.high):
        ends = f"from {quantity(lead.low)[0]}"
    elif not math.isfinite(lead.low):
        ends = f"up to {quantity(lead.high)[0]}"
    else:
        ends = format_ends(quantity, [lead.low, lead.high])
    return f"{CONFIDENCE:.0%} CI {ends}"
