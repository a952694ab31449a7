"""The table of predicted beside measured values of a comparison, one row per method."""

from dataclasses import dataclass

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
from decentral.experiment.results.method_result import MethodResult

CAPTION = (
    "Predicted in virtual time from the experiment's clock section alone, with DDP as all-reduce. Steps/s are those of "
    "the median node; errors are predicted / measured - 1."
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


@dataclass(frozen=True)
class PredictionTable:
    """Caption, column titles, and one row per method: its name and a cell for each title."""

    caption: str
    titles: list[str]
    rows: list[tuple[str, list[str]]]


def compare_predictions(comparison: Comparison) -> list[tuple[str, PredictedValue, PredictedValue]]:
    """Return for each method its name, the median node's steps per second, and the seconds to the target or in all."""
    key = "seconds" if comparison.target is None else "seconds_to_target"

    def seconds(predicted: MethodResult, method: MethodResult) -> PredictedValue:
        missing_texts = describe_missing(predicted, key), describe_missing(method, key)
        return PredictedValue(getattr(predicted, key), getattr(method, key), missing_texts)

    known = {method.name: method for method in comparison.predicted or ()}
    return [
        (
            format_name(method.name),
            PredictedValue(predicted.steps_per_second, method.steps_per_second),
            seconds(predicted, method),
        )
        for method in sort_methods(comparison)
        if (predicted := known.get(method.name)) is not None
    ]


def build_prediction_table(comparison: Comparison) -> PredictionTable | None:
    """Build the table in the order of the results table; return None if nothing was predicted."""
    if comparison.predicted is None:
        return None
    seconds = "seconds in all" if comparison.target is None else "seconds to target"
    kinds = ["predicted", "measured", "error"]
    titles = [f"Steps/s, {kind}" for kind in kinds] + [f"{seconds.capitalize()}, {kind}" for kind in kinds]
    rows = [
        (name, [*_cells(throughput, in_rate), *_cells(duration, in_seconds)])
        for name, throughput, duration in compare_predictions(comparison)
    ]
    return PredictionTable(CAPTION, titles, rows)


def _cells(value: PredictedValue, quantity: QuantityFormat) -> list[str]:
    error = NONE if value.error is None else f"{100 * value.error:+.0f}%"
    numbers = zip((value.predicted, value.measured), value.missing_texts, strict=True)
    return [*(format_value(quantity, number, missing) for number, missing in numbers), error]
