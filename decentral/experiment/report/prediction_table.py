"""The table of predicted beside measured values of a comparison, one row per method."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from decentral.experiment.report.missing_values import describe_missing
from decentral.experiment.report.quantities import (
    NONE,
    QuantityFormat,
    format_name,
    format_value,
    in_loss,
    in_rate,
    in_seconds,
)
from decentral.experiment.report.tables import sort_methods
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.method_result import MethodResult, SeedResult
from decentral.experiment.results.summary import compute_medians

CAPTION = (
    "Predictions are in virtual time, use only the experiment's clock section, and model DDP as all-reduce. "
    "Measurements are in wall time, at the same seeds. Steps/s are for the median node; errors are predicted / "
    "measured - 1."
)


@dataclass(frozen=True)
class PredictedValue:
    """A value of a method, predicted and measured: medians over the seeds, or None."""

    predicted: float | None
    measured: float | None
    missing_texts: tuple[str, str] = (NONE, NONE)  # texts for a missing predicted and a missing measured value

    @property
    def error(self) -> float | None:
        """Relative error: predicted / measured - 1."""
        return self.predicted / self.measured - 1 if self.predicted is not None and self.measured else None


class MethodPrediction(NamedTuple):
    """The predicted and measured values of one method."""

    name: str
    throughput: PredictedValue
    """Steps per second of the median node."""
    outcome: PredictedValue
    """Seconds to the target. Without a target, the final test loss under a budget, and else the run's seconds."""


@dataclass(frozen=True)
class PredictionTable:
    """Caption, column titles, and one row per method: its name and a cell for each title."""

    caption: str
    titles: list[str]
    rows: list[tuple[str, list[str]]]


def compare_predictions(comparison: Comparison) -> list[MethodPrediction]:
    """Pair the predicted with the measured values of each method that has both, in the order of the results table."""
    key, _, _ = _choose_outcome(comparison)
    pairs = []
    for predicted, measured in _pair_methods(comparison):
        throughput = PredictedValue(predicted.steps_per_second, measured.steps_per_second)
        missing_texts = describe_missing(predicted, key), describe_missing(measured, key)
        outcome = PredictedValue(getattr(predicted, key), getattr(measured, key), missing_texts)
        pairs.append(MethodPrediction(format_name(measured.name), throughput, outcome))
    return pairs


def _pair_methods(comparison: Comparison) -> Iterator[tuple[MethodResult, MethodResult]]:
    """Yield each method in virtual time and on real processes, at the same seeds."""

    def select(method: MethodResult, runs: Sequence[SeedResult]) -> MethodResult:
        return method.model_copy(update={"per_seed": [*runs], **compute_medians(runs, comparison.metric)})

    predictions = {method.name: method for method in comparison.predicted or ()}
    for method in sort_methods(comparison):
        if method.real_runs:
            yield select(method, method.per_seed[: len(method.real_runs)]), select(method, method.real_runs)
        elif method.name in predictions:
            yield predictions[method.name], method


def _choose_outcome(comparison: Comparison) -> tuple[str, str, QuantityFormat]:
    """Return the field of a method that shows how far it got, with its title and format."""
    if comparison.target is not None:
        return "seconds_to_target", "Seconds to target", in_seconds
    if comparison.budget_s:
        return "final_test_loss", "Test loss", in_loss
    return "seconds", "Total seconds", in_seconds


def build_prediction_table(comparison: Comparison) -> PredictionTable | None:
    """Build the table in the order of the results table; return None if nothing was predicted."""
    _, title, quantity = _choose_outcome(comparison)
    titles = [f"{value}, {kind}" for value in ("Steps/s", title) for kind in ("predicted", "measured", "error")]
    rows = [
        (name, [*_format_cells(throughput, in_rate), *_format_cells(outcome, quantity)])
        for name, throughput, outcome in compare_predictions(comparison)
    ]
    return PredictionTable(CAPTION, titles, rows) if rows else None


def _format_cells(value: PredictedValue, quantity: QuantityFormat) -> list[str]:
    """Return the three cells of a value: predicted, measured, and the error."""
    error = NONE if value.error is None else f"{100 * value.error:+.0f}%"
    numbers = zip((value.predicted, value.measured), value.missing_texts, strict=True)
    return [*(format_value(quantity, number, missing) for number, missing in numbers), error]
