"""Converts the record of a script's runs to a `Comparison`, so that it gets the tables and reports of experiments.

`decentral compare` calls `build_comparison` with the finished record. Two functions serve earlier, while the record is
made: `comparing.py` stores the result of `add_ratios`, and `tuning.py` ranks trials by `to_candidate`.
"""

import shlex
import warnings
from contextlib import suppress
from math import ceil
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
from decentral.experiment.results.method_result import MethodResult, SeedResult, Speedup
from decentral.experiment.results.paired_ratio import FEWEST_PAIRS, to_finite
from decentral.experiment.results.speedups import compare_with_best_baseline
from decentral.experiment.results.summary import compute_medians
from decentral.experiment.results.tuning import Candidate
from decentral.experiment.script_comparison.document import (
    RateTrial,
    ScriptComparison,
    ScriptRun,
    ScriptVariant,
    SpeedRatio,
)
from decentral.experiment.script_comparison.target import Target
from decentral.integrations.loop.arguments.overrides import parse_rate
from decentral.runtime.cpu_wait import estimate_cpu_wait
from decentral.topology.network_graph import find_network_graph, name_network

_UNMEASURED: dict[str, Any] = {name: None for name, field in SeedResult.model_fields.items() if field.is_required()}
"""None for each required field of `SeedResult`, most of which a script does not measure."""


def build_comparison(record: ScriptComparison) -> Comparison:
    """Return the comparison of the variants that have run: a variant becomes a method, and a repetition a seed."""
    target = None if record.target is None else Target.parse(record.target)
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
        metric=_describe_metric(target),
        parameters=0,
        versions=record.versions,
        links=_describe_links(record.network, record.ranks),
        topologies={},
        methods=_build_methods(record),
        script=setup,
    )


def _build_methods(record: ScriptComparison) -> list[MethodResult]:
    target = None if record.target is None else Target.parse(record.target)
    methods = []
    for variant in record.variants:
        if not variant.runs and not variant.error:
            continue
        runs = _list_runs(variant, target, record)
        candidates = [to_candidate(trial, target) for trial in variant.trials]
        methods.append(
            MethodResult(
                name=variant.name,
                algorithm=variant.method,
                topology=None,
                baseline=variant.name == record.baseline,
                tuning=select_best(candidates) if candidates else None,
                script_momentum=variant.momentum,
                per_seed=runs,
                run_kind="repetition",
                **compute_medians(runs, _describe_metric(target)),
            )
        )
    return compare_with_best_baseline(methods)


def _describe_metric(target: Target | None) -> MetricDescription | None:
    if target is None:
        return None
    return MetricDescription(name=target.name, better="higher" if target.is_least else "lower")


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


def add_ratios(record: ScriptComparison) -> ScriptComparison:
    """Return the record with the speed-ups of its table: those of the other variants over the baseline."""
    ratios = {}
    for method in _build_methods(record):
        speedup = method.speedup
        if speedup is not None and not method.baseline and method.per_seed[0].failure is None:
            ratios[method.name] = SpeedRatio(**speedup.model_dump(exclude={"over", "low"}), low=_read_low(speedup))
    return record.model_copy(update={"ratios": ratios})


def _read_low(speedup: Speedup) -> float | None:
    return speedup.low if speedup.pairs >= FEWEST_PAIRS else 0.0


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


def _list_runs(variant: ScriptVariant, target: Target | None, record: ScriptComparison) -> list[SeedResult]:
    """Return a variant's successful runs, followed by its failed run if it has one."""

    def convert(run: ScriptRun) -> dict[str, Any]:
        busy = ceil(record.ranks / record.hosts) + (run.other_cores or 0.0)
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
            "cpu_wait": estimate_cpu_wait(busy, record.cores) if run.cpu_wait is None else run.cpu_wait,
        }

    runs = [*map(convert, variant.runs)]
    if variant.error:
        runs.append({"seed": len(runs), "failure": variant.error})
    return [SeedResult.model_validate(_UNMEASURED | {"folder": ""} | run) for run in runs]
