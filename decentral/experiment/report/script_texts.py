"""The sentences of a report on a user's script, which compare variants with a baseline that need not be centralized."""

from math import inf

from decentral.experiment.report.quantities import format_name, format_value, in_times, to_printable
from decentral.experiment.report.speedup_texts import format_interval
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.conditions import ScriptSetup
from decentral.experiment.results.method_result import MethodResult, Speedup
from decentral.experiment.results.paired_ratio import CONFIDENCE

_MOST_SENTENCES = 3


def describe_script_target(comparison: Comparison) -> str:
    """Describe the target, such as `accuracy ≥ 0.9`; empty if there is none."""
    metric = comparison.metric
    if metric is None:
        return ""
    return f"{to_printable(metric.name)} {'≥' if metric.better == 'higher' else '≤'} {comparison.target:g}"


def describe_variants(comparison: Comparison) -> list[str]:
    """Say of the fastest variants that have finished a run, in a sentence each, whether they beat the baseline."""
    finished = [method for method in comparison.methods if method.per_seed[0].failure is None]
    if len(finished) < 2:
        who = f"Only {format_name(finished[0].name)}" if finished else "No variant"
        return [f"{who} has finished a run, so there is nothing to compare."]
    target = describe_script_target(comparison)
    compared = [(method, method.speedup) for method in finished if method.speedup and not method.baseline]
    compared.sort(key=lambda pair: (not pair[0].has_arrived, -inf if pair[1].median is None else -pair[1].median))
    sentences = [_describe_variant(method, speedup, target) for method, speedup in compared]
    if len(sentences) > _MOST_SENTENCES:
        shown = _MOST_SENTENCES - 1
        return [*sentences[:shown], f"The table has {len(sentences) - shown} more variants, which are no faster."]
    return sentences or [f"No variant reaches {target}."]


def _describe_variant(method: MethodResult, speedup: Speedup, target: str) -> str:
    """Return the sentence that compares one variant with the baseline; `target` is empty if there is none."""
    name = format_name(method.name)
    baseline = format_name(speedup.over)
    if speedup.finding == "no difference shown":
        return f"No difference shown between {name} and {baseline} (repetitions: {speedup.pairs})."
    if not speedup.median:  # None if only the variant arrived, and 0 if only the baseline did
        winner, loser = (name, baseline) if speedup.median is None else (baseline, name)
        success = f"reaches {target}" if target else "finishes"
        return f"{winner} {success}, and {loser} does not."
    times = f"{format_value(in_times, speedup.median)} as fast as {baseline}"
    what = f"To reach {target}, {name} is" if target else f"Per step, {name} is"
    return f"{what} {times} ({CONFIDENCE:.0%} CI {format_interval(speedup)})."


def describe_script_runs(ranks: int, script: ScriptSetup) -> str:
    """Say where the runs were made, and what their times mean."""
    where = f"{script.hosts} hosts" if script.hosts > 1 else "one host"
    links = f", on emulated links ({to_printable(script.network)})" if script.network else ""
    return (
        f"{ranks} rank{'s' if ranks > 1 else ''} on {where} with {script.cores} cores{links}. Times start at the end "
        "of the first step, and exclude evaluations of the averaged model. Wait time is communication that does not "
        "overlap with computation."
    )
