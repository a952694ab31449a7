"""The table of sites: the score of each on its own test samples, trained alone and together by each method."""

from statistics import median
from typing import NamedTuple

from decentral.experiment.report.quantities import NONE, format_name, format_value, in_loss, in_percent, to_printable
from decentral.experiment.report.tables import sort_methods
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.method_result import MethodResult


class SiteTable(NamedTuple):
    """Caption, column titles, and one row per site: its name and a cell for each title."""

    caption: str
    titles: list[str]
    rows: list[tuple[str, list[str]]]


def build_site_table(comparison: Comparison) -> SiteTable | None:
    """Build the table; return None unless nodes have test samples of their own."""
    methods = [method for method in sort_methods(comparison) if any(run.sites for run in method.per_seed)]
    if not methods:
        return None
    key = comparison.score
    metric = comparison.metric
    is_higher = metric.better == "higher" if metric and key == "metric" else key == "accuracy"
    quantity = in_percent if key == "accuracy" else in_loss
    sites = next(run.sites for run in methods[0].per_seed if run.sites)
    rivals = [(method, "together" if method.algorithm == "alone" else "alone") for method in methods]
    alone = [[_find_median(method, node, training, key) for method, training in rivals] for node in range(len(sites))]
    methods = [method for method, training in rivals if training == "alone"]
    best = [(max if is_higher else min)((each for each in row if each is not None), default=None) for row in alone]
    has_alone = any(value is not None for value in best)
    rows = []
    for node, (site, rival) in enumerate(zip(sites, best, strict=True)):
        cells = [f"{site.samples:,}", f"{site.test_samples:,}", *[format_value(quantity, rival)] * has_alone]
        for value in (_find_median(method, node, "together", key) for method in methods):
            change = (
                "" if value is None or rival is None else f" ({_sign(quantity(round(value - rival, 12) + 0.0)[0])})"
            )
            cells.append(format_value(quantity, value, NONE) + change)
        rows.append((to_printable(f"{node} {site.name or ''}".strip()), cells))
    names = ["Together" if len(comparison.methods) == 1 else format_name(method.name) for method in methods]
    score = to_printable(metric.name) if metric and key == "metric" else key.replace("_", " ")
    caption = _build_caption(
        comparison, methods, f"{score} ({'higher' if is_higher else 'lower'} is better)", has_alone
    )
    return SiteTable(caption, ["Training samples", "Test samples", *["Alone"] * has_alone, *names], rows)


def _find_median(method: MethodResult, node: int, training: str, key: str) -> float | None:
    """Return a site's median score over the seeds that have one."""
    scores = [getattr(run.sites[node], training) for run in method.per_seed if run.sites]
    values: list[float] = [value for each in scores if each and (value := getattr(each, key)) is not None]
    return median(values) if values else None


def _sign(digits: str) -> str:
    return digits if digits.startswith("-") else f"+{digits}"


def _build_caption(comparison: Comparison, methods: list[MethodResult], score: str, has_alone: bool) -> str:
    is_averaged = all(method.has_averaged_model for method in methods)
    caption = f"Final {score} of the averaged model{'' if is_averaged else ', or else of its own,'} on each "
    caption += f"site's own test samples{'; medians over the seeds' * (len(comparison.seeds) > 1)}."
    if not has_alone:
        return caption
    best = ", the best of the methods' settings" if len(comparison.methods) > 1 else ""
    alone = f"Alone: the same model, optimizer and rounds on the site's own samples{best}"
    return f"{caption} {alone}. In brackets: the difference to it."
