"""The table and the sentences of a comparison, shared by the page and the terminal."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from decentral.experiment.report.quantities import (
    QuantityFormat,
    format_ends,
    format_value,
    in_bytes,
    in_rate,
    in_seconds,
    in_times,
)
from decentral.experiment.report.tables import Cell
from decentral.experiment.report.transport_note import summarize_transports
from decentral.experiment.results.paired_ratio import CONFIDENCE
from decentral.experiment.scripts.document import ScriptComparison, ScriptVariant, SpeedRatio


@dataclass(frozen=True)
class ScriptRow:
    """A variant, with its method and its error, if it failed."""

    name: str
    method: str
    error: str
    cells: list[Cell]


def list_titles(comparison: ScriptComparison) -> list[str]:
    """Return the titles of the columns after the variant's name."""
    first = [f"Seconds to {comparison.target}"] if comparison.target else []
    last = [f"Speed vs {comparison.baseline}"] if comparison.baseline else []
    return [*first, "Steps per second", "Waiting per step", "Sent per step", *last]


def build_rows(comparison: ScriptComparison) -> list[ScriptRow]:
    """Build a row for each variant, in the order in which they were given."""
    return [_build_row(comparison, variant) for variant in comparison.variants]


def _build_row(comparison: ScriptComparison, variant: ScriptVariant) -> ScriptRow:
    runs = variant.runs
    cells = [_summarize(in_seconds, [run.arrived_s for run in runs], "not reached")] if comparison.target else []
    cells += [
        _summarize(in_rate, [1 / run.step_s if run.step_s else None for run in runs]),
        _summarize(in_seconds, [run.waited_s for run in runs]),
        _summarize(in_bytes, [run.step_bytes for run in runs]),
    ]
    if comparison.baseline:
        cells.append(_format_ratio(comparison, variant.name))
    rate = variant.variables.get("DECENTRAL_LR")
    method = f"{variant.method}{f', learning rate {rate}' if rate else ''}"
    return ScriptRow(variant.name, method, variant.error or "", cells)


def _summarize(quantity: QuantityFormat, values: Sequence[float | None], missing: str = "–") -> Cell:
    """Return the median, in which a missing value counts as the worst, and the range."""
    if not values:
        return Cell("–")
    middle = median([float("inf") if value is None else value for value in values])
    text = missing if middle == float("inf") else format_value(quantity, middle)
    known = [value for value in values if value is not None]
    lines = [format_ends(quantity, known)] if len(set(known)) > 1 or (known and len(known) < len(values)) else []
    lines += [f"{len(values) - len(known)} {missing}"] if known and len(known) < len(values) else []
    return Cell(text, "\n".join(lines))


def _format_ratio(comparison: ScriptComparison, name: str) -> Cell:
    if name == comparison.baseline:
        return Cell(format_value(in_times, 1.0))
    if (ratio := comparison.ratios.get(name)) is None:
        return Cell("–")
    median_text = "∞" if ratio.median is None else format_value(in_times, ratio.median)
    return Cell(median_text, f"{_format_interval(ratio)}\n{ratio.finding}")


def _format_interval(ratio: SpeedRatio) -> str:
    if ratio.low == 0 and ratio.high is None:
        return "no interval"
    high = "∞" if ratio.high is None else format_value(in_times, ratio.high)
    return f"{format_value(in_times, ratio.low)} to {high}"


def build_headline(comparison: ScriptComparison) -> str:
    """Say in a sentence for each variant whether it is faster than the baseline."""
    if comparison.baseline is None:
        return "No variant has finished a run."
    what = f"reaches {comparison.target}" if comparison.target else "takes steps"
    sentences = [_describe_ratio(name, ratio, what, comparison) for name, ratio in comparison.ratios.items()]
    return " ".join(sentences) or f"Only {comparison.baseline} has finished a run, so there is nothing to compare."


def _describe_ratio(name: str, ratio: SpeedRatio, what: str, comparison: ScriptComparison) -> str:
    baseline = comparison.baseline
    if ratio.finding == "no difference shown":
        return f"No difference shown between {name} and {baseline} (repetitions: {ratio.pairs})."
    if ratio.median is None:
        return f"{name} {what}, and {baseline} does not."
    if ratio.median == 0:
        return f"{baseline} {what}, and {name} does not."
    times = f"{format_value(in_times, ratio.median).removesuffix('x')} times as fast as {baseline}"
    return f"{name} {what} {times} ({CONFIDENCE:.0%} confidence interval: {_format_interval(ratio)})."


def build_caption(comparison: ScriptComparison) -> str:
    """Explain the figures in the table."""
    ranks = f"{comparison.ranks} rank{'s' if comparison.ranks > 1 else ''}"
    where = f"{comparison.hosts} hosts" if comparison.hosts > 1 else "one host"
    transports = summarize_transports({variant.name: variant.transport for variant in comparison.variants})
    links = f", on emulated links ({comparison.network})" if comparison.network else ""
    return (
        f"Medians of the repetitions, with their range below; {ranks} on {where} with {comparison.cores} cores{links}. "
        "Seconds count from the end of the first step, without evaluations of the averaged model. Waiting is "
        f"communication that computation does not hide. {transports}"
    ).rstrip()
