"""Pools the seeds of several comparisons, and finds the keys in which the comparisons differ."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from decentral.config.topology import hide_edges
from decentral.config.values import flatten_settings
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.inputs import describe_doubt, list_changes, mark_unverified
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.reading import summarize_again
from decentral.experiment.results.run_folder import read_run_settings
from decentral.experiment.results.speedups import add_efficiencies, compare_with_limit

RUN = "run"
"""The key that tells comparisons apart whose recorded settings do not."""
_NO_SETTINGS = ("name", "label", "seed", "seeds", "root", "checkpoint", "tensorboard")


@dataclass(frozen=True)
class Point:
    """The comparison at one combination of values.

    Attributes:
        title: the values in words, or the folders.
        values: the value of each key in which the points differ.
        comparison: with the runs of all seeds. Their folders are relative to that of the report.
        settings: all that the first run has recorded, by dotted key; empty if it has not.
    """

    title: str
    values: Mapping[str, Any]
    comparison: Comparison
    settings: Mapping[str, Any]


def read_settings(folder: Path, comparison: Comparison) -> dict[str, Any]:
    """Return the settings of a comparison's first run by dotted key, with the clock and the network that it had."""
    try:
        recorded = read_run_settings(folder / comparison.methods[0].per_seed[0].folder)
    except (OSError, ValueError):
        recorded = {"nodes": comparison.nodes, "rounds": comparison.rounds}
    network = comparison.network.model_dump(mode="json") if comparison.network else None
    return flatten_record(recorded | {"time": comparison.clock, "network": network})


def flatten_record(recorded: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a run's `config.json`, or of a dumped experiment, by dotted key; without empty ones."""
    kept = {key: hide_edges(value) for key, value in recorded.items() if key not in _NO_SETTINGS}
    return {".".join(keys): value for keys, value in flatten_settings(kept) if value not in (None, {})}


def find_differences(settings: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the values of each comparison at the keys that differ; a section with another `name` is one key.

    Where the nodes differ and the samples of a round do not, the key `scaling` is "strong".
    """
    keys = [*dict.fromkeys(key for each in settings for key in each)]
    differing = [key for key in keys if any(each.get(key) != settings[0].get(key) for each in settings)]
    renamed = tuple(key.removesuffix("name") for key in differing if key.endswith(".name"))

    def is_option_of_some(key: str) -> bool:
        """Whether a key differs only because the sections that have it have other names."""
        values = {json.dumps(each[key]) for each in settings if key in each}
        return key.startswith(renamed) and not key.endswith(".name") and len(values) == 1

    shown = [key for key in differing if not is_option_of_some(key)]
    values = [{key.removesuffix(".name"): each.get(key) for key in shown} for each in settings]
    batches = [each.get("batch_size") for each in settings]
    if "nodes" not in shown or not all(isinstance(batch, int) for batch in batches):
        return values
    is_strong = len({each["nodes"] * each["batch_size"] for each in settings}) == 1
    return [each | {"scaling": "strong"} for each in values] if is_strong else values


def verify_inputs(points: Sequence[Point], *, is_sweep: bool) -> list[Point]:
    """Return the points, with all runs marked as unverified unless they are known to have the same data and code.

    The cells of a sweep that has no fingerprints at all are one result, as an older comparison is.
    """
    recorded = [point.comparison.inputs for point in points]
    seen: dict[str, str] = {}
    doubt = None
    for inputs in recorded:
        if not is_sweep or (inputs is None and any(recorded)) or list_changes(inputs or {}, seen):
            doubt = doubt or describe_doubt(inputs, seen or inputs)
        seen |= inputs or {}
    if doubt is None:
        return list(points)

    def mark(method: MethodResult) -> MethodResult:
        return method.model_copy(update={"per_seed": [mark_unverified(run, doubt) for run in method.per_seed]})

    marked = (
        point.comparison.model_copy(update={"methods": [*map(mark, point.comparison.methods)]}) for point in points
    )
    return [replace(point, comparison=summarize_again(each)) for point, each in zip(points, marked, strict=True)]


def pool_seeds(points: Sequence[Point]) -> list[Point]:
    """Join the points that have the same values and methods, and different seeds.

    If points with the same values remain, all points get their titles as the values of the key `RUN`.
    """
    groups: list[list[Point]] = []
    for point in points:
        if (group := next((group for group in groups if _fits(point, group)), None)) is None:
            groups.append([point])
        else:
            group.append(point)
    pooled = [_join(group) for group in groups]
    if len({json.dumps(point.values) for point in pooled}) == len(pooled):
        return pooled
    return [Point(each.title, {**each.values, RUN: each.title}, each.comparison, each.settings) for each in pooled]


def _fits(point: Point, group: Sequence[Point]) -> bool:
    def list_methods(comparison: Comparison) -> list[object]:
        """Tuning may choose another recipe at each seed."""
        return [(each.name, each.baseline, None if each.tuning else each.recipe) for each in comparison.methods]

    first = group[0]
    if point.values != first.values or list_methods(point.comparison) != list_methods(first.comparison):
        return False
    return not any({*point.comparison.seeds} & {*other.comparison.seeds} for other in group)


def _join(group: Sequence[Point]) -> Point:
    first = group[0]
    if len(group) == 1:
        return first
    comparisons = [point.comparison for point in group]

    def join_runs(methods: Sequence[MethodResult]) -> MethodResult:
        runs = sorted((run for method in methods for run in method.per_seed), key=lambda run: run.seed)
        return methods[0].model_copy(update={"per_seed": runs})

    methods = [join_runs(same) for same in zip(*(each.methods for each in comparisons), strict=True)]
    limits = [each.limit for each in comparisons if each.limit is not None]
    limit = join_runs(limits) if len(limits) == len(comparisons) else None
    seeds = sorted(seed for each in comparisons for seed in each.seeds)
    changes = {"methods": methods, "limit": limit, "seeds": seeds, "predicted": None}
    joined = summarize_again(first.comparison.model_copy(update=changes))
    if joined.limit is not None:
        rate = compare_with_limit if joined.target is None else add_efficiencies
        limit, *methods = rate([joined.limit, *joined.methods], joined.limit)
        joined = joined.model_copy(update={"limit": limit, "methods": methods})
    title = " + ".join(dict.fromkeys(point.title for point in group))
    return Point(title, first.values, joined, first.settings)
