"""Converts the record of a script's runs to a `Comparison`, so that it gets the tables and reports of experiments.

`decentral compare` calls `build_comparison` with the finished record. Two functions serve earlier, while the record is
made: `comparing.py` stores the result of `compute_ratios` in it, and `tuning.py` ranks trials by `to_candidate`.
"""

import shlex
import warnings
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from decentral.config.loading import validate_sections
from decentral.config.strict_yaml import parse_yaml
from decentral.errors import ConfigError
from decentral.experiment.comparison.networks import measure_links
from decentral.experiment.comparison.search import select_best
from decentral.experiment.results.comparison import Comparison, MetricDescription
from decentral.experiment.results.conditions import ScriptSetup
from decentral.experiment.results.links import Links
from decentral.experiment.results.method_result import MethodResult, SeedResult
from decentral.experiment.results.paired_ratio import compare_runs, to_finite
from decentral.experiment.results.speedups import compare_with_best_baseline
from decentral.experiment.results.summary import compute_medians
from decentral.experiment.results.tuning import Candidate
from decentral.experiment.scripts.document import RateTrial, ScriptComparison, ScriptRun, ScriptVariant, SpeedRatio
from decentral.experiment.scripts.target import Target
from decentral.integrations.loop.arguments.overrides import parse_rate
from decentral.topology.network_graph import find_network_graph, name_network

_UNMEASURED: dict[str, Any] = {name: None for name, field in SeedResult.model_fields.items() if field.is_required()}
"""None for each required field of `SeedResult`, most of which a script does not measure."""


def build_comparison(record: ScriptComparison) -> Comparison:
    """Return the comparison of the variants that have run: a variant becomes a method, and a repetition a seed."""
    target = None if record.target is None else Target.parse(record.target)
    metric = None
    if target is not None:
        metric = MetricDescription(name=target.name, better="higher" if target.is_least else "lower")
    methods = []
    for variant in record.variants:
        if not variant.runs and not variant.error:
            continue
        runs = _list_runs(variant, target)
        candidates = [to_candidate(trial, target) for trial in variant.trials]
        methods.append(
            MethodResult(
                name=variant.name,
                algorithm=variant.method,
                topology=None,
                baseline=variant.name == record.baseline,
                tuning=select_best(candidates) if candidates else None,
                per_seed=runs,
                run_kind="repetition",
                **compute_medians(runs, metric),
            )
        )
    setup = ScriptSetup(
        hosts=record.hosts, cores=record.cores, network=record.network, trials=record.trials, notes=record.notes
    )
    return Comparison(
        experiment=next((word for word in record.command if word.endswith(".py")), record.command[0]),
        command=shlex.join(record.command),
        clock="wall",
        nodes=record.ranks,
        rounds=max((run.steps for variant in record.variants for run in variant.runs), default=0),
        seeds=[*range(record.repetitions)],
        score="metric",
        target=target.value if target else None,
        metric=metric,
        parameters=0,
        versions=record.versions,
        links=_describe_links(record.network, record.ranks),
        topologies={},
        methods=compare_with_best_baseline(methods),
        script=setup,
    )


def _describe_links(emulated: str | None, ranks: int) -> Links:
    """Return which pairs of ranks were links, from the value of `--emulate`."""
    section = validate_sections(transport={"emulate": emulated and parse_yaml(emulated)[0]}).transport.emulate
    if section is None or section.named_graph is None:
        return Links(kind="real" if section is None else "emulated", network="all-pairs")
    links = Links(kind="emulated", network="graph", graph=name_network(section))
    with suppress(ConfigError), warnings.catch_warnings(action="ignore"):  # the ranks have said how the file is read
        graph = find_network_graph(section, ranks, Path())
        links = links.model_copy(update=measure_links(section, ranks, Path(), graph, is_network=True))
    return links


def compute_ratios(
    variants: Sequence[ScriptVariant], baseline: ScriptVariant, has_target: bool
) -> dict[str, SpeedRatio]:
    """Compare each other variant with the baseline, over the repetitions that both have finished.

    The cost of a run is its seconds to the target, or the seconds of a step if there is no target. A ratio above 1
    means that the variant is faster. A variant that shares no repetition with the baseline gets no entry.
    """

    def read_costs(variant: ScriptVariant) -> dict[int, float | None]:
        return {run.repetition: run.arrived_s if has_target else run.step_s for run in variant.runs}

    ratios = {}
    for variant in variants:
        if variant is baseline:
            continue
        if ratio := compare_runs(read_costs(variant), read_costs(baseline)):
            ratios[variant.name] = SpeedRatio(
                median=to_finite(ratio.median),
                low=ratio.low,
                high=to_finite(ratio.high),
                pairs=ratio.pairs,
                finding=ratio.finding,
            )
    return ratios


def to_candidate(trial: RateTrial, target: Target | None) -> Candidate:
    """Convert a script's trial to a `Candidate`, which the search can rank.

    `loss` holds the last value of the target's quantity, even if that is an accuracy. `score` is the same value,
    negated if lower is better, so that a higher score is always better.
    """
    rate, factor = parse_rate(trial.lr)
    value = to_finite(trial.last_value)
    is_higher_better = target is not None and target.is_least
    return Candidate(
        lr=factor if rate is None else rate,
        is_factor=rate is None,
        options=trial.options,
        accuracy=None,
        loss=value,
        failure=trial.error,
        seconds_to_target=trial.arrived_s,
        score=value if value is None or is_higher_better else -value,
    )


def _list_runs(variant: ScriptVariant, target: Target | None) -> list[SeedResult]:
    """Return a variant's successful runs, followed by its failed run if it has one."""

    def convert(run: ScriptRun) -> dict[str, Any]:
        return {
            "seed": run.repetition,
            "seconds": run.seconds,
            "seconds_to_target": run.arrived_s,
            "worst_node_metric": to_finite(run.last_value),
            "step_s": None if target else run.step_s,
            "steps_per_second": [1 / run.step_s] if run.step_s else None,
            "waited_s": run.waited_s,
            "step_bytes": run.step_bytes,
            "transport": variant.transport,
        }

    runs = [*map(convert, variant.runs)]
    if variant.error:
        runs.append({"seed": len(runs), "failure": variant.error})
    return [SeedResult.model_validate(_UNMEASURED | {"folder": ""} | run) for run in runs]
