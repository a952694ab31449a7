"""The curves of methods, read from the run folders of a comparison.

A `Series` holds the evaluations of one method at all seeds, and the method's style. The report in `page.py` and the
results of the Python API draw them.
"""

import math
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path

import numpy as np

from decentral.errors import ConfigError
from decentral.experiment.report import tables
from decentral.experiment.report.figures import COLORS, TITLES, Measurement, Series
from decentral.experiment.report.quantities import format_name
from decentral.experiment.report.scopes import (
    CLOCKS,
    WORST_NODE,
    describe_bytes,
    describe_final_model,
    shows_worst_node,
)
from decentral.experiment.results.arrivals import find_worst
from decentral.experiment.results.comparison import COMPARISON_FILE, Comparison
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.results.method_result import SeedResult
from decentral.experiment.results.reading import EXPECTED_CONTENT, read_evaluations
from decentral.topology.stochastic_matrices import Floats

BASELINE_COLORS = ("#7c8694", "#a87a58", "#5f8f8a")
MARKERS = "osD^vPpXhd"


def read_series(folder: Path, comparison: Comparison) -> list[Series]:
    """Read one series per method in the table's order: baselines in neutral tones, others in colors.

    The comparison's `limit`, which is all-reduce over a network that costs nothing, comes last. A comparison of a
    script has no evaluations, so its series have a style but no values.

    Args:
        folder: contains for each run a folder with `metrics.jsonl`.

    Raises:
        ConfigError: a file is missing, or has other content than a run writes.
    """
    series = []
    model = WORST_NODE if shows_worst_node(comparison) else describe_final_model(comparison)
    measurement = Measurement(CLOCKS[comparison.clock], model, comparison.metric, describe_bytes(comparison))
    palettes = {False: cycle(COLORS), True: cycle(BASELINE_COLORS)}
    # In the order of the experiment, so that a method has the same color in each of its reports.
    methods = [*comparison.methods, comparison.limit] if comparison.limit else comparison.methods
    styles = {
        method.name: (next(palettes[method.baseline]), marker)
        for method, marker in zip(methods, cycle(MARKERS), strict=False)
    }
    for method in tables.list_methods(comparison):
        runs = [[] if comparison.script else _read_run(folder, run) for run in method.per_seed]
        if shows_worst_node(comparison):
            runs = [[_with_worst_node_scores(row, comparison) for row in run] for run in runs]
        failed = tuple(run.failure is not None for run in method.per_seed)
        values = align_runs(runs, method.steps_per_round)
        color, marker = styles[method.name]
        dashed = method.baseline
        series.append(Series(format_name(method.name), color, marker, dashed, values, failed, measurement))
    return series


def _with_worst_node_scores(row: Evaluation, comparison: Comparison) -> Evaluation:
    """Return the evaluation with the worst node's scores in place of the averaged model's."""
    is_higher_better = comparison.metric is not None and comparison.metric.better == "higher"
    scores = {
        "accuracy": find_worst(row.accuracies, is_higher_better=True),
        "test_loss": find_worst(row.node_test_losses, is_higher_better=False),
        "metric": find_worst(row.node_metrics, is_higher_better),
    }
    return row.model_copy(update=scores)


def align_runs(runs: Sequence[Sequence[Evaluation]], steps_per_round: int | None = None) -> dict[str, Floats]:
    """Return for each quantity of `TITLES` an array (runs, evaluations), with NaN for no value.

    A column is a round at which any run was evaluated. If a run is asynchronous, column k has the k-th evaluation of
    each run instead.

    Args:
        steps_per_round: steps of all nodes together in a round. Without it, the quantity `steps` is all NaN.
    """
    # In asynchronous runs `round` is a mean over nodes that differs between seeds: align evaluations by their index.
    is_asynchronous = any(row.free_run for run in runs for row in run)
    indices = [[position if is_asynchronous else row.round for position, row in enumerate(run)] for run in runs]
    all_indices = sorted({index for run_indices in indices for index in run_indices})
    column_by_index = {index: position for position, index in enumerate(all_indices)}
    values = {key: np.full((len(runs), len(column_by_index)), np.nan) for key in TITLES}
    for seed, run in enumerate(runs):
        for index, evaluation in zip(indices[seed], run, strict=True):
            for key, number in _collect_quantities(evaluation, steps_per_round).items():
                values[key][seed, column_by_index[index]] = math.nan if number is None else number
    return values


def _read_run(folder: Path, run: SeedResult) -> list[Evaluation]:
    """Read the evaluations of one run of the comparison in `folder`; only a failed run may have none."""
    path = folder / run.folder / "metrics.jsonl"
    if Path(run.folder).is_absolute() or ".." in Path(run.folder).parts:
        raise ConfigError(
            f"{folder / COMPARISON_FILE}: run folder {run.folder!r} is outside the comparison's folder; expected "
            f"{EXPECTED_CONTENT}"
        )
    rows = [] if run.failure is not None and not path.exists() else read_evaluations(path)
    if not rows and run.failure is None:
        raise ConfigError(f"{path}: contains no evaluation, although the run finished; expected {EXPECTED_CONTENT}")
    return rows


def _collect_quantities(evaluation: Evaluation, steps_per_round: int | None) -> dict[str, float | None]:
    """Return the value of each quantity of `TITLES` at one evaluation."""
    spread = evaluation.accuracy_spread
    accuracy = evaluation.accuracy
    recorded = {key: getattr(evaluation, key) for key in TITLES if key in Evaluation.model_fields}
    return recorded | {
        "steps": None if steps_per_round is None else evaluation.round * steps_per_round,
        "bytes_per_node": evaluation.bytes_per_node if evaluation.living_nodes else None,
        "error": None if accuracy is None else 1 - accuracy,
        "accuracy_range": None if spread is None else spread.max - spread.min,
    }
