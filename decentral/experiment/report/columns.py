"""Decides which columns the table of a comparison has. `tables.py` fills them."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Literal

from decentral.experiment.report.missing_values import describe_missing
from decentral.experiment.report.privacy_texts import (
    describe_delta,
    describe_missing_epsilon,
    in_epsilon,
)
from decentral.experiment.report.quantities import (
    QuantityFormat,
    format_ends,
    format_name,
    in_bytes,
    in_loss,
    in_percent,
    in_rate,
    in_rounds,
    in_seconds,
    in_share,
    in_times,
    to_printable,
)
from decentral.experiment.report.scopes import describe_scope
from decentral.experiment.report.script_texts import describe_script_target
from decentral.experiment.report.speedup_texts import (
    NOTE,
    describe_efficiency_interval,
    describe_interval,
    describe_missing_speedup,
)
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.method_result import MethodResult, Speedup


@dataclass(frozen=True)
class Column:
    """A column of the results table.

    Attributes:
        key: name of the field or property of `MethodResult` that the column shows.
        quantity: formats a value with its unit.
        better: which values are better, so that a clear best can be marked; None if neither.
        subtext: returns the text under a method's value; by default that is the range over the seeds.
        missing: returns the text in place of a missing value; by default that says why the seeds have none.
        note: a sentence about the column for the table's caption.
        scope: whose model and which clock the values are of, such as `worst node, virtual time`; empty if neither.
    """

    key: str
    title: str
    quantity: QuantityFormat
    better: Literal["higher", "lower"] | None
    subtext: Callable[[MethodResult], str] | None = None
    missing: Callable[[MethodResult], str] | None = None
    note: str = ""
    scope: str = field(default="", compare=False)

    @property
    def heading(self) -> str:
        """The title with the scope, such as `Seconds to target (worst node, virtual time)`."""
        return f"{self.title} ({self.scope})" if self.scope else self.title

    @property
    def noun(self) -> str:
        """The name of a final score within a sentence, such as `test loss`."""
        return self.title.removeprefix("Final ")


SCORES = {
    "accuracy": [
        Column("final_accuracy", "Final accuracy", in_percent, "higher"),
        Column("worst_node_accuracy", "Worst node accuracy", in_percent, "higher"),
    ],
    "test_loss": [Column("final_test_loss", "Final test loss", in_loss, "lower")],
}
TO_TARGET = [
    Column("rounds_to_target", "Rounds to target", in_rounds, "lower"),
    Column("bytes_to_target", "Bytes to target", in_bytes, "lower"),
    Column("seconds_to_target", "Seconds to target", in_seconds, "lower"),
]
WHOLE_RUN = [
    Column("bytes_per_node", "Bytes sent per node", in_bytes, "lower"),
    Column("seconds", "Total seconds", in_seconds, "lower"),
]
OPTIMIZATION_COLUMNS = [
    Column("final_distance_to_optimum", "Final distance to the optimum", in_loss, "lower"),
    Column("final_objective", "Final objective", in_loss, "lower"),
]
SHARPNESS_COLUMN = Column("final_sharpness", "Final sharpness", in_loss, None)
EPSILON_COLUMN = Column("epsilon", "Epsilon", in_epsilon, None, describe_delta, describe_missing_epsilon)
EFFICIENCY_COLUMN = Column(
    "efficiency",
    "Efficiency",
    in_share,
    "higher",
    describe_efficiency_interval,
    lambda method: describe_missing(method, "seconds_to_target"),
    "Efficiency is the speed-up over ideal all-reduce, which is simulated on a free network.",
)
NEEDS_A_CLOCK = {"seconds_to_target", "seconds"}
_MOST_IMPORTANT = (
    "speedup_over_ddp",
    "speedup_vs_best",
    "epsilon",
    "seconds_to_target",
    "efficiency",
    "steps_per_second",
    "final_metric",
    "final_distance_to_optimum",
    "final_objective",
    "final_sharpness",
    "rounds_to_target",
    "bytes_to_target",
    "bytes_per_node",
)


_CLOSE_SPEEDS = 1.15
"""Nodes that share cores differ in speed by up to this factor, which says nothing about a method."""


def format_throughput_range(method: MethodResult) -> str:
    """Format the steps per second of the slowest and the fastest node, `0.50 – 4.97`; empty if they are close."""
    if method.pace is None or method.pace.fastest <= _CLOSE_SPEEDS * method.pace.slowest:
        return ""
    return format_ends(in_rate, [method.pace.slowest, method.pace.fastest])


THROUGHPUT_COLUMN = Column(
    "steps_per_second",
    "Steps per second",
    in_rate,
    None,
    subtext=format_throughput_range,
    note="Steps per second are for the median node, with the slowest and the fastest node below.",
)


def format_repeated_throughputs(method: MethodResult) -> str:
    """Format the range of a script's steps per second over its repetitions; empty if they are equal."""
    rates = {rate for run in method.per_seed for rate in run.steps_per_second or () if rate}
    return format_ends(in_rate, [*rates]) if len(rates) > 1 else ""


SCRIPT_COLUMNS = [
    Column("steps_per_second", "Steps per second", in_rate, "higher", format_repeated_throughputs),
    Column("waited_s", "Wait time per step", in_seconds, "lower"),
    Column("step_bytes", "Sent per step", in_bytes, "lower"),
]


def select_scores(comparison: Comparison) -> list[Column]:
    """Select the columns of the scores, with the main score first.

    The main score is that of the target. Without a target it is the first that was measured of these: the experiment's
    `metric`, the distance to the optimum, the training objective, the accuracy, the test loss.
    """
    built_in = SCORES["accuracy" if comparison.has_accuracy else "test_loss"]
    of_metric = _select_metric(comparison)
    optimization = [column for column in OPTIMIZATION_COLUMNS if _is_measured(column, comparison)]
    if comparison.target is None:
        # Runs of an earlier release may lack a value, and a score that only some runs have cannot rank the methods.
        runs = [run for method in comparison.methods for run in method.per_seed if run.failure is None]
        partial = [column for column in optimization if any(getattr(run, column.key) is None for run in runs)]
        return [*of_metric, *(column for column in optimization if column not in partial), *built_in, *partial]
    return (
        [*of_metric, *built_in, *optimization]
        if comparison.score == "metric"
        else [*built_in, *of_metric, *optimization]
    )


def _is_measured(column: Column, comparison: Comparison) -> bool:
    return any(read_value(method, column) is not None for method in comparison.methods)


def _select_metric(comparison: Comparison) -> list[Column]:
    metric = comparison.metric
    if metric is None:
        return []
    name = to_printable(metric.name)
    return [
        Column("final_metric", f"Final {name}", in_loss, metric.better),
        Column("worst_node_metric", f"Worst node {name}", in_loss, metric.better),
    ]


def select_columns(comparison: Comparison) -> list[Column]:
    """Select all columns that apply to a comparison: its scores, its costs, and its speed-ups."""
    columns = _select_script_columns(comparison) if comparison.script else _select_method_columns(comparison)
    return [replace(column, scope=describe_scope(column.key, comparison)) for column in columns]


def _select_method_columns(comparison: Comparison) -> list[Column]:
    """Select the columns for the methods of an experiment."""
    columns = select_scores(comparison)
    if _is_measured(SHARPNESS_COLUMN, comparison):
        columns.append(SHARPNESS_COLUMN)
    if any(method.privacy for method in comparison.methods):
        columns.append(EPSILON_COLUMN)
    columns += _select_costs(comparison)
    columns += _select_samples(comparison)
    if comparison.clock == "none":
        columns = [column for column in columns if column.key not in NEEDS_A_CLOCK]
    if any(method.over_limit for method in comparison.methods):
        columns.append(EFFICIENCY_COLUMN)
    columns += _select_speedups(comparison)
    if has_throughputs(comparison):
        columns.append(THROUGHPUT_COLUMN)
    return columns


def _select_script_columns(comparison: Comparison) -> list[Column]:
    """Select the columns for the variants of a user's script."""
    columns = []
    if comparison.metric:
        columns.append(replace(TO_TARGET[-1], title=f"Seconds to {describe_script_target(comparison)}"))
    columns += SCRIPT_COLUMNS
    return columns + _select_speedups(comparison)


def sort_by_importance(columns: list[Column]) -> list[Column]:
    """Sort a comparison's columns in the order in which a narrow terminal takes them, with the main score first."""
    main_score, *others = columns
    places = {key: place for place, key in enumerate(_MOST_IMPORTANT)}
    return [main_score, *sorted(others, key=lambda column: places.get(column.key, len(places)))]


def _select_costs(comparison: Comparison) -> list[Column]:
    """Select the costs of the whole run, or with a target the costs to reach it.

    The target is judged by either the merged model or every node's own. A last column has the time of the other one.
    """
    if comparison.target is None and comparison.budget_s is not None:
        # All methods had the same time, so one that spent less may only have done less.
        return [replace(column, better=None) for column in WHOLE_RUN]
    if comparison.target is None:
        return WHOLE_RUN
    if comparison.target_model is None or not any(method.has_averaged_model for method in comparison.methods):
        return TO_TARGET
    key, words = ("every_node", "every node") if comparison.target_model == "merged" else ("merged", "averaged model")
    unit, quantity = ("rounds", in_rounds) if comparison.clock == "none" else ("seconds", in_seconds)
    return [*TO_TARGET, Column(f"{unit}_to_{key}", f"{unit.capitalize()}, {words}", quantity, "lower")]


def _select_samples(comparison: Comparison) -> list[Column]:
    """Select the columns of batch sizes and samples if a method adapts its batch size.

    Rounds are then no measure of work.
    """
    if all(method.samples_per_node is None for method in comparison.methods):
        return []
    note = "Batch sizes and samples are means over the nodes, for methods with adaptive_batch."
    if comparison.clock == "virtual":
        note += " Virtual time excludes the cost of choosing the sizes."
    samples = Column("samples_to_target", "Samples to target", in_rounds, "lower")
    if comparison.target is None:
        samples = Column("samples_per_node", "Samples per node", in_rounds, None)
    rate = [Column("samples_per_second", "Samples per second", in_rate, None)] if has_throughputs(comparison) else []
    return [Column("final_batch_size", "Final batch size", in_rounds, None, note=note), samples, *rate]


def _select_speedups(comparison: Comparison) -> list[Column]:
    """Select the columns of the speed-ups over DDP and over the best baseline; only one if DDP is the best."""

    def build_column(key: str, read: Callable[[MethodResult], Speedup | None]) -> Column | None:
        speedup = next(filter(None, map(read, comparison.methods)), None)
        if speedup is None:
            return None
        return Column(
            key,
            f"Speed-up vs {format_name(speedup.over)}",
            in_times,
            "higher",
            lambda method: describe_interval(method, read(method)),
            lambda method: describe_missing_speedup(method, read(method)),
        )

    over_best = build_column("speedup_vs_best", lambda method: method.speedup)
    if over_best is None:
        return []
    over_best = replace(over_best, note=NOTE)
    over_ddp = build_column("speedup_over_ddp", lambda method: method.over_ddp)
    return [over_best] if over_ddp is None or over_ddp.title == over_best.title else [over_ddp, over_best]


def has_throughputs(comparison: Comparison) -> bool:
    """Whether throughputs were measured and can differ: nodes are unequally fast, or a method is asynchronous."""
    unequal = comparison.unequal or any(method.staleness_counts for method in comparison.methods)
    return unequal and any(method.pace is not None for method in comparison.methods)


def read_value(method: MethodResult, column: Column) -> float | None:
    """Return the number that a column shows for a method; None if the method has none."""
    value: float | None = getattr(method, column.key)
    return value
