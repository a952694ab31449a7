"""The table that shows what each site gains by training together with the others.

A site is a node with test samples of its own. The table has its score on these samples when trained alone, and when
trained by each method.
"""

from statistics import median
from typing import NamedTuple

from decentral.experiment.report.quantities import (
    QuantityFormat,
    format_name,
    format_value,
    in_loss,
    in_percent,
    to_printable,
)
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
    metric = comparison.metric if key == "metric" else None
    is_higher_better = metric.better == "higher" if metric else key == "accuracy"
    quantity = in_percent if key == "accuracy" else in_loss
    sites = next(run.sites for run in methods[0].per_seed if run.sites)
    alone_scores = [_find_best_alone(methods, node, key, is_higher_better) for node in range(len(sites))]
    has_alone = any(score is not None for score in alone_scores)
    joint_methods = [method for method in methods if method.algorithm != "alone"]

    rows = []
    for node, (site, alone) in enumerate(zip(sites, alone_scores, strict=True)):
        cells = [f"{site.samples:,}", f"{site.test_samples:,}"]
        if has_alone:
            cells.append(format_value(quantity, alone))
        for method in joint_methods:
            together = _find_median(method, node, "together", key)
            cells.append(format_value(quantity, together) + _format_difference(quantity, together, alone))
        rows.append((to_printable(f"{node} {site.name or ''}".strip()), cells))

    titles = ["Training samples", "Test samples"]
    if has_alone:
        titles.append("Alone")
    titles += ["Together" if len(comparison.methods) == 1 else format_name(method.name) for method in joint_methods]
    score_name = to_printable(metric.name) if metric else key.replace("_", " ")
    score_words = f"{score_name} ({'higher' if is_higher_better else 'lower'} is better)"
    return SiteTable(_build_caption(comparison, joint_methods, score_words, has_alone), titles, rows)


def _find_best_alone(methods: list[MethodResult], node: int, key: str, is_higher_better: bool) -> float | None:
    """Return a site's best score when trained alone, with the settings of any of the methods."""
    scores = []
    for method in methods:
        # In the method `alone`, the main run is the training alone.
        field = "together" if method.algorithm == "alone" else "alone"
        score = _find_median(method, node, field, key)
        if score is not None:
            scores.append(score)
    return max(scores, default=None) if is_higher_better else min(scores, default=None)


def _find_median(method: MethodResult, node: int, field: str, key: str) -> float | None:
    """Return the median of a site's score over the seeds that have one.

    Args:
        field: `together` or `alone`, a field of `SiteResult`.
        key: the score's field in `Scores`.
    """
    by_seed = [getattr(run.sites[node], field) for run in method.per_seed if run.sites]
    values = [getattr(scores, key) for scores in by_seed if scores]
    known: list[float] = [value for value in values if value is not None]
    return median(known) if known else None


def _format_difference(quantity: QuantityFormat, together: float | None, alone: float | None) -> str:
    """Format the change from training alone, such as ` (+1.5)`; empty if a score is missing."""
    if together is None or alone is None:
        return ""
    difference = round(together - alone, 12) + 0.0  # adding 0.0 turns -0.0 into 0.0
    digits, _ = quantity(difference)
    return f" ({digits})" if digits.startswith("-") else f" (+{digits})"


def _build_caption(comparison: Comparison, methods: list[MethodResult], score: str, has_alone: bool) -> str:
    is_averaged = all(method.has_averaged_model for method in methods)
    model = "the averaged model" if is_averaged else "the averaged model, or else of the site's own model,"
    seeds = "; medians over the seeds" if len(comparison.seeds) > 1 else ""
    caption = f"Final {score} of {model} on each site's own test samples{seeds}."
    if not has_alone:
        return caption
    best = ", with the best of the methods' settings" if len(comparison.methods) > 1 else ""
    alone = f"Alone: the same model, optimizer and rounds on the site's own samples{best}"
    return f"{caption} {alone}. In parentheses: the difference from training alone."
