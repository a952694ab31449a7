"""The columns, units and cells of a comparison's table, shared by the HTML page and the terminal."""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

from decentral.config.link_matrices import LATENCIES, RATES, describe_matrix
from decentral.experiment.report.missing_values import NOT_REACHED, count_missing, describe_failures, describe_missing
from decentral.experiment.report.privacy_texts import (
    describe_delta,
    describe_missing_epsilon,
    describe_statements,
    in_epsilon,
)
from decentral.experiment.report.quantities import (
    NONE,
    QuantityFormat,
    format_ends,
    format_name,
    format_value,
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
from decentral.experiment.report.script_texts import describe_script_runs, describe_script_target
from decentral.experiment.report.speedup_texts import (
    NOTE,
    describe_efficiency_interval,
    describe_interval,
    describe_missing_speedup,
)
from decentral.experiment.report.transport_note import describe_transports
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.conditions import Network
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.tuning import Candidate, TuningResult


@dataclass(frozen=True)
class Column:
    """A column of the table: a number of `MethodResult`, by its field's name."""

    key: str
    title: str
    quantity: QuantityFormat
    better: Literal["higher", "lower"] | None  # None if neither is better
    subtext: Callable[[MethodResult], str] | None = None  # text under a median, if it is not the range over the seeds
    missing: Callable[[MethodResult], str] | None = None  # text for a missing median, if it is not the seeds' own
    note: str = ""  # a sentence for the caption


@dataclass(frozen=True)
class Cell:
    """A median, and the text under it: the range over the seeds or repetitions, or the column's own."""

    text: str
    spread: str = ""
    best: bool = False


@dataclass(frozen=True)
class Row:
    """One method: name and rate, one cell per column, how many seeds failed, and a line for each with the reason."""

    name: str
    rate: str
    baseline: bool
    cells: list[Cell]
    failed: str
    failures: list[str]
    method: str = ""  # what a script said that it trains by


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
    Column("seconds", "Seconds in all", in_seconds, "lower"),
]
EPSILON_COLUMN = Column("epsilon", "Epsilon", in_epsilon, None, describe_delta, describe_missing_epsilon)
EFFICIENCY_COLUMN = Column(
    "efficiency",
    "Efficiency",
    in_share,
    "higher",
    describe_efficiency_interval,
    lambda method: describe_missing(method, "seconds_to_target"),
    "Efficiency is the time of all-reduce over a free network, which is simulated, over that of the method.",
)
NEEDS_A_CLOCK = {"seconds_to_target", "seconds"}
OLDER_SPEEDUPS = ("speedup_vs_allreduce", "speedup_vs_ddp")
"""Fields of `MethodResult` over the fastest baseline of one kind, which the table as numbers has, too."""


def format_throughput_range(method: MethodResult) -> str:
    """Format the steps per second of the slowest and the fastest node, `0.50 – 4.97`; empty if they are equal."""
    if method.pace is None or method.pace.slowest == method.pace.fastest:
        return ""
    return format_ends(in_rate, [method.pace.slowest, method.pace.fastest])


THROUGHPUT_COLUMN = Column(
    "steps_per_second",
    "Steps per second",
    in_rate,
    None,
    subtext=format_throughput_range,
    note="Steps per second are those of the median node, and under them of the slowest and the fastest.",
)


def format_repeated_throughputs(method: MethodResult) -> str:
    """Format the range of a script's steps per second over its repetitions; empty if they are equal."""
    rates = {rate for run in method.per_seed for rate in run.steps_per_second or () if rate}
    return format_ends(in_rate, [*rates]) if len(rates) > 1 else ""


STEPS_OF_A_SCRIPT = [
    Column("steps_per_second", "Steps per second", in_rate, "higher", format_repeated_throughputs),
    Column("waited_s", "Waiting per step", in_seconds, "lower"),
    Column("step_bytes", "Sent per step", in_bytes, "lower"),
]


def select_scores(comparison: Comparison) -> list[Column]:
    """Select the columns of the scores, with the main score first."""
    if (metric := comparison.metric) is None:
        return SCORES["test_loss" if comparison.score == "test_loss" else "accuracy"]
    name = to_printable(metric.name)
    own = [
        Column("final_metric", f"Final {name}", in_loss, metric.better),
        Column("worst_node_metric", f"Worst node {name}", in_loss, metric.better),
    ]
    common = SCORES["accuracy" if comparison.has_accuracy else "test_loss"]
    is_main = comparison.score == "metric" or (comparison.target is None and comparison.budget_s is not None)
    return [*own, *common] if is_main else [*common, *own]


def select_columns(comparison: Comparison) -> list[Column]:
    """Select the columns: costs to the target if there is one, times if there is a clock, throughputs if unequal."""
    if comparison.script:
        title = f"Seconds to {describe_script_target(comparison)}"
        arrival = [replace(TO_TARGET[-1], title=title)] if comparison.metric else []
        return [*arrival, *STEPS_OF_A_SCRIPT, *(replace(each, note="") for each in _select_speedup(comparison))]
    privacy = [EPSILON_COLUMN] if any(method.privacy for method in comparison.methods) else []
    every = select_scores(comparison) + privacy + _select_costs(comparison)
    every += _select_samples(comparison)
    columns = [column for column in every if comparison.clock != "none" or column.key not in NEEDS_A_CLOCK]
    columns += [EFFICIENCY_COLUMN] if any(method.over_limit for method in comparison.methods) else []
    return columns + _select_speedup(comparison) + ([THROUGHPUT_COLUMN] if has_throughputs(comparison) else [])


def select_main_columns(comparison: Comparison) -> list[Column]:
    """Select the columns for a terminal: all, but few if the merged model's time leads or there is a limit."""
    columns = select_columns(comparison)
    is_merged = comparison.target_model == "merged" and comparison.target is not None and comparison.clock != "none"
    if not is_merged and comparison.limit is None:
        return columns
    if not is_merged:
        keys = {*(each.key for each in columns[:2]), "seconds_to_target", "efficiency", "speedup_vs_best", "epsilon"}
        return [replace(each, title=each.title.partition(" vs ")[0]) for each in columns if each.key in keys]
    titles = {"seconds_to_target": "Merged", "seconds_to_every_node": "Every node", "speedup_vs_best": "Speed-up"}
    titles |= {"efficiency": "Efficiency", "epsilon": "Epsilon", columns[0].key: "At the end"}
    missing = {key: lambda _: NOT_REACHED for key in ("seconds_to_target", "seconds_to_every_node")}
    missing |= {key: lambda _: "" for key in ("efficiency", "speedup_vs_best")}
    kept = [column for column in columns if column.key in titles]
    return [replace(each, title=titles[each.key], missing=missing.get(each.key, each.missing)) for each in kept]


def _select_costs(comparison: Comparison) -> list[Column]:
    """Return the costs to the target, and beside them the time that answers the other question."""
    if comparison.target is None:
        return WHOLE_RUN
    if comparison.target_model is None or not any(method.has_averaged_model for method in comparison.methods):
        return TO_TARGET
    key, words = ("every_node", "every node") if comparison.target_model == "merged" else ("merged", "merged model")
    unit, quantity = ("rounds", in_rounds) if comparison.clock == "none" else ("seconds", in_seconds)
    return [*TO_TARGET, Column(f"{unit}_to_{key}", f"{unit.capitalize()}, {words}", quantity, "lower")]


def describe_judged_model(comparison: Comparison) -> str:
    """Say which model must have the target."""
    return "the merged model" if comparison.target_model == "merged" else "every node's own model"


def _select_samples(comparison: Comparison) -> list[Column]:
    """Return the columns of batch sizes and samples if a method has them: its rounds are then no measure of work."""
    if all(method.samples_per_node is None for method in comparison.methods):
        return []
    note = "Batch sizes and samples are means over the nodes, for methods with adaptive_batch."
    if comparison.clock == "virtual":
        note += " Virtual time leaves out what it costs to choose the sizes."
    samples = Column("samples_to_target", "Samples to target", in_rounds, "lower")
    if comparison.target is None:
        samples = Column("samples_per_node", "Samples per node", in_rounds, None)
    rate = [Column("samples_per_second", "Samples per second", in_rate, None)] if has_throughputs(comparison) else []
    return [Column("final_batch_size", "Final batch size", in_rounds, None, note=note), samples, *rate]


def _select_speedup(comparison: Comparison) -> list[Column]:
    """Return the column of the speed-up over the best baseline, if there is one."""
    if not (rivals := {method.speedup.over for method in comparison.methods if method.speedup}):
        return []
    title = f"Speed-up vs {format_name(rivals.pop())}"
    return [Column("speedup_vs_best", title, in_times, "higher", describe_interval, describe_missing_speedup, NOTE)]


def has_throughputs(comparison: Comparison) -> bool:
    """Whether throughputs were measured and can differ: nodes are unequally fast, or a method is asynchronous."""
    unequal = comparison.unequal or any(method.staleness_counts for method in comparison.methods)
    return unequal and any(method.pace is not None for method in comparison.methods)


def sort_methods(comparison: Comparison) -> list[MethodResult]:
    """Sort decentralized methods before baselines, then by `cost_to_target`, efficiency and the final score."""
    main = select_scores(comparison)[0]
    return sorted(
        comparison.methods,
        key=lambda method: (
            method.baseline,
            cost_to_target(method, comparison),
            -(method.efficiency or 0),
            _loss(method, main),
        ),
    )


def list_methods(comparison: Comparison) -> list[MethodResult]:
    """List the methods of the table's rows: those of `sort_methods`, and then the limit."""
    return [*sort_methods(comparison), *([comparison.limit] if comparison.limit else [])]


def cost_to_target(method: MethodResult, comparison: Comparison) -> float:
    """Return the cost of reaching the target in seconds, without a clock in rounds; infinite if it was not reached."""
    found = method.seconds_to_target if comparison.clock != "none" else method.rounds_to_target
    return math.inf if found is None else found


def _loss(method: MethodResult, main: Column) -> float:
    """Return the final main score so that less is better."""
    if (found := read_value(method, main)) is None:
        return math.inf
    return -found if main.better == "higher" else found


def read_value(method: MethodResult, column: Column) -> float | None:
    found: float | None = getattr(method, column.key)
    return found


def describe_learning_rate(method: MethodResult) -> str:
    """Describe a tuned rate, such as `lr 0.3, the highest tried`; empty if the rate is the file's."""
    if (tuning := method.tuning) is None:
        return ""
    if all(candidate.failure for candidate in tuning.candidates):
        return f"{describe_settings(tuning)}; all trials {'failed' if method.run_kind != 'seed' else 'diverged'}"
    edge = f", the {tuning.edge} tried" if tuning.edge and not tuning.options else ""
    return describe_settings(tuning) + edge


def describe_settings(trial: Candidate | TuningResult) -> str:
    """Describe those of a trial, such as `lr 0.3, every 20, outer momentum 0.8`."""
    options = (f"{key.replace('_', ' ')} {value}" for key, value in trial.options.items())
    return ", ".join([f"lr {format_rate(trial)}", *options])


def format_rate(trial: Candidate | TuningResult) -> str:
    """Format a learning rate, or as `x3` a factor of a script's own."""
    return f"{'x' * trial.is_factor}{trial.lr:g}"


def build_rows(comparison: Comparison, columns: list[Column] | None = None) -> list[Row]:
    """Build the table's rows in the order of `list_methods`; by default with all columns."""
    columns = columns or select_columns(comparison)
    bests = [_best(comparison.methods, column) for column in columns]
    return [_row(method, columns, bests) for method in list_methods(comparison)]


def build_plain_rows(comparison: Comparison) -> list[dict[str, str | float | None]]:
    """Return the table as numbers: for each method its name and each column's median, in base units."""
    keys = [column.key for column in select_columns(comparison)]
    keys += OLDER_SPEEDUPS if "speedup_vs_best" in keys else ()
    keys += ["delta"] if "epsilon" in keys else []
    rates = {m.name: {"lr": m.tuning.lr} if m.tuning else {} for m in list_methods(comparison)}
    return [
        {"method": m.name, **rates[m.name], **{key: getattr(m, key) for key in keys}} for m in list_methods(comparison)
    ]


def describe_network(network: Network) -> str:
    """Describe a network lab, such as `4 hosts, 100 Mbit/s each way, 10 ms one way`."""
    parts = [f"{network.hosts} hosts"]
    parts += [] if network.rate_bit_s is None else [f"{network.rate_bit_s / 1e6:g} Mbit/s each way"]
    parts += [] if network.latency_s is None else [f"{1e3 * network.latency_s:g} ms one way"]
    parts += [] if network.rates is None else [describe_matrix(network.rates, RATES)]
    parts += [] if network.latencies is None else [describe_matrix(network.latencies, LATENCIES)]
    parts += [] if network.jitter_s is None else [f"jitter {1e3 * network.jitter_s:g} ms"]
    parts += [] if network.loss is None else [f"{100 * network.loss:g}% of packets lost"]
    return ", ".join(parts)


def build_caption(comparison: Comparison) -> str:
    """Explain the numbers of a cell."""
    kind = "repetition" if comparison.script else "seed"
    runs = max(len(method.per_seed) for method in comparison.methods) if comparison.script else len(comparison.seeds)
    if runs == 1:
        return f"One {kind}: no spread can be given."
    return f"Median of {runs} {kind}s; under it their range, and how many have no value."


def build_notes(comparison: Comparison, columns: list[Column] | None = None) -> list[str]:
    """Return the caption's notes on single columns and on the target."""
    if comparison.script:
        return [describe_script_runs(comparison.nodes, comparison.script)]
    every = min(comparison.evaluate_every or 1, comparison.rounds)
    found = [column.note for column in columns or select_columns(comparison) if column.note]
    if comparison.target is not None and comparison.target_model is not None:
        merge = "The merged model is charged one merge, unless a hub or every node has it"
        found.insert(0, f"To target: until {describe_judged_model(comparison)} has it. {merge}.")
    if comparison.target is None and comparison.limit is not None:
        found.append("Times are to the same test loss of the merged model, with one merge where it is needed.")
    if separate := [format_name(m.name) for m in comparison.methods if not m.has_averaged_model]:
        which = "" if len(separate) == len(comparison.methods) else f" with {', '.join(separate)}"
        found.append(f"There is no averaged model{which}: its scores are replaced by the means of the nodes' own.")
    found += describe_statements({method.name: method.privacy for method in comparison.methods})
    if comparison.target is None or every == 1:
        return found
    return [
        f"Models are evaluated every {every:,} rounds: a target may have been reached up to {every - 1:,} earlier.",
        *found,
    ]


def build_full_caption(comparison: Comparison) -> str:
    """Return the caption with all of its notes, as one paragraph."""
    return " ".join([build_caption(comparison), *build_notes(comparison), *describe_transports(comparison)])


def _best(methods: list[MethodResult], column: Column) -> float | None:
    """Return the best value of a column; None if all are equal."""
    known = [found for method in methods if (found := read_value(method, column)) is not None]
    if len(set(known)) < 2 or column.better is None:
        return None
    return max(known) if column.better == "higher" else min(known)


def _row(method: MethodResult, columns: list[Column], bests: list[float | None]) -> Row:
    cells = [_cell(method, column, best) for column, best in zip(columns, bests, strict=True)]
    failures = [f"{method.run_kind} {run.seed}: {to_printable(run.failure)}" for run in method.per_seed if run.failure]
    name = format_name(method.name)
    rate = describe_learning_rate(method)
    said = to_printable(method.algorithm) if method.run_kind == "repetition" else ""
    return Row(name, rate, method.baseline, cells, describe_failures(method), failures, said)


def _cell(method: MethodResult, column: Column, best: float | None) -> Cell:
    found = read_value(method, column)
    is_best = found is not None and found == best
    if column.subtext:
        missing = column.missing(method) if column.missing else NONE
        return Cell(format_value(column.quantity, found, missing), column.subtext(method), is_best)
    text = format_value(column.quantity, found, (column.missing or partial(describe_missing, key=column.key))(method))
    return Cell(text, _describe_seeds(method, column, text), is_best)


def _describe_seeds(method: MethodResult, column: Column, text: str) -> str:
    """Describe the range over the seeds, and how many have no value unless `text`, the cell's own, includes that."""
    known = [value for run in method.per_seed if (value := getattr(run, column.key)) is not None]
    missing = count_missing(method, column.key)
    if not known or (not missing and min(known) == max(known)):
        return ""
    counts = [f"{count} {reason}" for reason, count in missing.items() if f"{reason} by {count}" not in text]
    counts = [f"{count} never" for count in missing.values()] if column.missing else counts
    return "\n".join([format_ends(column.quantity, known, with_unit=read_value(method, column) is None), *counts])
