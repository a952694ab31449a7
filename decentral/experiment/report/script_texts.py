"""The words of a report on a user's script: its target, and where it ran."""

from decentral.experiment.report.quantities import to_printable
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.conditions import ScriptSetup


def describe_script_target(comparison: Comparison) -> str:
    """Describe the target, such as `accuracy ≥ 0.9`; empty if there is none."""
    metric = comparison.metric
    if metric is None:
        return ""
    return f"{to_printable(metric.name)} {'≥' if metric.better == 'higher' else '≤'} {comparison.target:g}"


def describe_script_runs(ranks: int, script: ScriptSetup) -> str:
    """Say where the runs were made, and what their times mean."""
    where = f"{script.hosts} hosts" if script.hosts > 1 else "one host"
    links = f", on emulated links ({to_printable(script.network)})" if script.network else ""
    return (
        f"{ranks} rank{'s' if ranks > 1 else ''} on {where} with {script.cores} cores{links}. Times start at the end "
        "of the first step, and exclude evaluations of the averaged model. Wait time is communication that does not "
        "overlap with computation."
    )
