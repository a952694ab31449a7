"""Summarizes a run's evaluations as a `SeedResult`, and a method's runs as a `MethodResult`.

A run is summarized alone, so its speed-ups are None until `speedups.py` adds them from the baselines' runs. The medians
also serve tuning and comparisons of scripts, and `reading.py` can compute them anew for a stored comparison.
"""

from collections.abc import Sequence
from math import inf
from statistics import median
from typing import Any

from decentral.config import Algorithm, Experiment, MethodSection, Metric
from decentral.config.resolved_methods import ResolvedMethod, describe_schedule
from decentral.experiment.results.arrivals import add_last_merge, find_arrivals, find_worst
from decentral.experiment.results.comparison import MetricDescription
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.results.method_result import MethodResult, RepulsionSettings, SeedResult, Spread
from decentral.experiment.results.paired_ratio import to_finite
from decentral.experiment.results.throughput import compute_throughputs, summarize_throughput

MEASURES = (
    "final_accuracy",
    "worst_node_accuracy",
    "final_test_loss",
    "rounds_to_target",
    "seconds_to_target",
    "bytes_to_target",
    "rounds_to_merged",
    "seconds_to_merged",
    "rounds_to_every_node",
    "seconds_to_every_node",
    "seconds",
    "bytes_per_node",
    "speedup_vs_allreduce",
    "speedup_vs_ddp",
)
"""Fields of `SeedResult` whose median and spread over the seeds every `MethodResult` has."""
METRIC_MEASURES = ("final_metric", "worst_node_metric")
"""Fields that only runs with the user's own score have."""
DIAGNOSTIC_MEASURES = ("final_objective", "final_distance_to_optimum", "final_sharpness")
"""Fields that only runs with certain `diagnostics`, or with a known optimum, have."""
BATCH_MEASURES = ("final_batch_size", "samples_per_node", "samples_to_target", "samples_per_second")
"""Fields that only runs with `adaptive_batch` have."""
SCRIPT_MEASURES = ("waited_s", "step_bytes")
"""Fields that only runs of a script have."""


def describe_metric(section: Metric | None) -> MetricDescription | None:
    """Return the name and direction of the user's own score; None if the experiment has no `metric:`."""
    return None if section is None else MetricDescription(name=section.name.rpartition(":")[2], better=section.better)


def find_target(experiment: Experiment) -> float | None:
    """Return the target of the user's own score, or else that of accuracy or test loss; None if there is neither."""
    if experiment.metric is not None and experiment.metric.target is not None:
        return experiment.metric.target
    return experiment.target


def summarize_run(
    seed: int,
    folder: str,
    rows: Sequence[Evaluation],
    target: float | None,
    failure: str | None,
    steps_per_round: int | None = None,
    metric: Metric | None = None,
    is_merged: bool = False,
) -> SeedResult:
    """Summarize one run from its evaluations; a failed run gets no numbers.

    Args:
        folder: folder of the run, relative to the comparison's folder.
        target: accuracy or test loss to reach.
        failure: why the run ended early; None if it finished.
        steps_per_round: steps of all nodes together in a round; None for one step of each node.
        metric: the user's own score; if it has a target, that replaces `target`.
        is_merged: whether the `*_to_target` fields refer to the merged model, and not to every node's own.
    """
    last = rows[-1] if rows and failure is None else None
    merged, every_node = find_arrivals(rows, target, metric) if last else (None, None)
    reached = merged if is_merged else every_node
    samples = _average_known(last.samples) if last else None
    return SeedResult(
        seed=seed,
        folder=folder,
        final_accuracy=last.accuracy if last else None,
        worst_node_accuracy=min(last.accuracies) if last and last.accuracies else None,
        final_test_loss=last.test_loss if last else None,
        final_metric=last.metric if last else None,
        worst_node_metric=find_worst(last.node_metrics, metric.better == "higher") if last and metric else None,
        final_objective=last.objective if last else None,
        final_distance_to_optimum=last.distance_to_optimum if last else None,
        final_sharpness=last.hessian_trace if last else None,
        has_averaged_model=all(row.has_averaged_model for row in rows),
        consensus_distance=last.consensus_distance if last else None,
        rounds_to_target=reached.row.round if reached else None,
        seconds_to_target=reached.seconds if reached else None,
        bytes_to_target=reached.bytes_per_node if reached else None,
        rounds_to_merged=merged.row.round if merged else None,
        seconds_to_merged=merged.seconds if merged else None,
        rounds_to_every_node=every_node.row.round if every_node else None,
        seconds_to_every_node=every_node.seconds if every_node else None,
        seconds=last.seconds if last else None,
        seconds_with_merge=add_last_merge(last) if last else None,
        bytes_per_node=last.bytes_per_node if last else None,
        speedup_vs_allreduce=None,
        speedup_vs_ddp=None,
        failure=failure,
        steps_per_second=compute_throughputs(last, steps_per_round) if last else None,
        staleness=last.free_run.staleness if last and last.free_run else None,
        final_batch_size=_average_batch_size(last) if last else None,
        samples_per_node=samples,
        samples_to_target=_average_known(reached.row.samples) if reached else None,
        samples_per_second=samples / last.seconds if samples and last and last.seconds else None,
        sites=last.sites if last else None,
    )


def _average_known(counts: Sequence[int | None] | None) -> float | None:
    known = [count for count in counts or () if count is not None]
    return sum(known) / len(known) if known else None


def _average_batch_size(row: Evaluation) -> float | None:
    """Return the mean batch size of the nodes that have drawn samples, which leaves out a hub."""
    return _average_known([size for size, drawn in zip(row.batch_sizes or (), row.samples or (), strict=True) if drawn])


def summarize_method(
    method: ResolvedMethod, runs: Sequence[SeedResult], metric: MetricDescription | None = None, **fields: Any
) -> MethodResult:
    """Summarize a method's runs by medians and their spread; `fields` are passed on to `MethodResult`."""
    return MethodResult(
        name=method.label,
        algorithm=method.algorithm.name,
        topology=None if method.algorithm.centralized else topology_key(method),
        baseline=method.baseline,
        repelled=_read_repulsion(method.algorithm),
        per_seed=list(runs),
        **fields,
        **compute_medians(runs, metric),
    )


def compute_medians(runs: Sequence[SeedResult], metric: MetricDescription | None = None) -> dict[str, Any]:
    """Compute the fields of a `MethodResult` that summarize its seeds."""
    spreads = {name: _spread(_read_values(runs, name), name) for name in MEASURES}
    if any(run.samples_per_node is not None for run in runs):
        for name in BATCH_MEASURES:
            spreads[name] = _spread(_read_values(runs, name), name, is_higher_better=name == "samples_per_second")
    if any(run.waited_s is not None for run in runs):
        for name in SCRIPT_MEASURES:
            spreads[name] = _spread(_read_values(runs, name), name)
    for name in DIAGNOSTIC_MEASURES:
        if any(getattr(run, name) is not None for run in runs):
            spreads[name] = _spread(_read_values(runs, name), name)
    if metric is not None:
        for name in METRIC_MEASURES:
            spreads[name] = _spread(_read_values(runs, name), name, is_higher_better=metric.better == "higher")
    medians = {name: spread.median for name, spread in spreads.items()}
    return medians | {"spread": spreads, "pace": summarize_throughput(runs)}


def _read_values(runs: Sequence[SeedResult], name: str) -> list[float | None]:
    """Return the field `name` of each run; a missing speed-up is infinite if the run itself reached the target.

    Such a run ranks best, since its baseline missed the target. The same happens if there is no such baseline; all
    values are then infinite, and `_spread` reports None.
    """
    values = [(run, getattr(run, name)) for run in runs]
    if not name.startswith("speedup"):
        return [value for _, value in values]
    return [inf if value is None and run.seconds_to_target is not None else value for run, value in values]


def _read_repulsion(section: Algorithm) -> RepulsionSettings | None:
    """Return the parameters of SA-SRRW for the report's figures of its theory, in `report/walk_gain.py`.

    SA-SRRW is SGD along a self-repellent random walk. The result is None for other methods, and where the theory does
    not apply: it needs the kernel srrw, and a walk that aims to visit all nodes equally often.
    """
    if section.name != "sa-srrw" or section.kernel != "srrw" or section.target == "degree":
        return None
    return RepulsionSettings(alpha=section.alpha, gamma_decay=section.gamma_decay, decay=section.decay)


def topology_key(method: ResolvedMethod) -> str:
    """Return a key for a method's graph: its name, options, weights and schedule, and the size of its groups."""
    section = method.topology
    name, options = section.shown
    words = [name, *(f"{key}={value}" for key, value in sorted(options.items()))]
    if section.label is not None:  # two graphs may have been given one label
        words[0] = f"{name} ({section.model_copy(update={'label': None}).shown[0]})"
    if section.weights is not None and section.weights != "metropolis":
        words.append(section.weights)
    if section.scaling != "none":
        words.append(f"scaling={section.scaling}")
    words += describe_schedule(section)
    if isinstance(method.algorithm, MethodSection) and hasattr(method.algorithm, "group"):
        words.append(f"of groups of {method.algorithm.group}")
    return " ".join(words)


def _spread(values: Sequence[float | None], name: str, is_higher_better: bool = False) -> Spread:
    """Return the minimum, median and maximum of the field `name`; a seed without a number counts as the worst.

    Higher is better for accuracies and speed-ups, and for other fields only with `is_higher_better`. The worst value is
    infinite, and infinite results become None. So the median is None if half of the seeds or more have no number.
    """
    worst = -inf if is_higher_better or name.endswith("accuracy") or name.startswith("speedup") else inf
    ordered = sorted(worst if value is None else value for value in values)

    return Spread(min=to_finite(ordered[0]), median=to_finite(median(ordered)), max=to_finite(ordered[-1]))
