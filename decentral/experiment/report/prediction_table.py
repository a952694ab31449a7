"""The table of predicted beside measured values of a comparison, one row per method."""

from dataclasses import dataclass
from typing import NamedTuple

from decentral.experiment.report.missing_values import describe_missing
from decentral.experiment.report.quantities import (
    NONE,
    QuantityFormat,
    format_name,
    format_value,
    in_rate,
    in_seconds,
)
from decentral.experiment.report.tables import sort_methods
from decentral.experiment.results.comparison import Comparison

CAPTION = (
    "Predictions are in virtual time, use only the experiment's clock section, and model DDP as all-reduce. "
    "Measurements are in wall time. Steps/s are for the median node; errors are predicted / measured - 1."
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
    duration: PredictedValue
    """Seconds to the target, or of the whole run if there is no target."""


@dataclass(frozen=True)
class PredictionTable:
    """Caption, column titles, and one row per method: its name and a cell for each title."""

    caption: str
    titles: list[str]
    rows: list[tuple[str, list[str]]]


def compare_predictions(comparison: Comparison) -> list[MethodPrediction]:
    """Pair the predicted with the measured values of each method that has both, in the order of the results table."""
    key = "seconds" if comparison.target is None else "seconds_to_target"
    predictions = {method.name: method for method in comparison.predicted or ()}
    pairs = []
    for measured in sort_methods(comparison):
        predicted = predictions.get(measured.name)
        if predicted is None:
            continue
        throughput = PredictedValue(predicted.steps_per_second, measured.steps_per_second)
        missing_texts = describe_missing(predicted, key), describe_missing(measured, key)
        duration = PredictedValue(getattr(predicted, key), getattr(measured, key), missing_texts)
        pairs.append(MethodPrediction(format_name(measured.name), throughput, duration))
    return pairs


def build_prediction_table(comparison: Comparison) -> PredictionTable | None:
    """Build the table in the order of the results table; return None if nothing was predicted."""
    if comparison.predicted is None:
        return None
    seconds = "total seconds" if comparison.target is None else "seconds to target"
    kinds = ["predicted", "measured", "error"]
    titles = [f"Steps/s, {kind}" for kind in kinds] + [f"{seconds.capitalize()}, {kind}" for kind in kinds]
    rows = [
        (name, [*_format_cells(throughput, in_rate), *_format_cells(duration, in_seconds)])
        for name, throughput, duration in compare_predictions(comparison)
    ]
    return PredictionTable(CAPTION, titles, rows)


def _format_cells(value: PredictedValue, quantity: QuantityFormat) -> list[str]:
    """Return the three cells of a value: predicted, measured, and the error."""
    error = NONE if value.error is None else f"{100 * value.error:+.0f}%"
    numbers = zip((value.predicted, value.measured), value.missing_texts, strict=True)
    return [*(format_value(quantity, number, missing) for number, missing in numbers), error]
