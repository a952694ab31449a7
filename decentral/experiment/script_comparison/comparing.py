"""Runs a user's command repeatedly in each variant, and records what every run measured.

The variants take turns, so that a drift of the machine's speed affects all of them alike.
"""

import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from pathlib import Path
from statistics import median
from typing import NamedTuple

from decentral.config.loading import validate_sections
from decentral.config.networks import GraphName
from decentral.errors import ConfigError
from decentral.experiment.report.tables import describe_settings
from decentral.experiment.results.run_folder import collect_versions, method_folder_name, write_json
from decentral.experiment.script_comparison.advice import Advice
from decentral.experiment.script_comparison.document import (
    DOCUMENT_FILE,
    ScriptComparison,
    ScriptRun,
    ScriptVariant,
)
from decentral.experiment.script_comparison.rank_logs import RunLogs, find_arrival, summarize_steps
from decentral.experiment.script_comparison.results import add_ratios, to_candidate
from decentral.experiment.script_comparison.running import LOG_FILE, run_command
from decentral.experiment.script_comparison.target import Target
from decentral.experiment.script_comparison.tuning import VariantTuner
from decentral.experiment.script_comparison.variants import (
    DDP,
    SCRIPT,
    TREES_FOR_DDP,
    Variant,
    choose_ddp_variants,
    choose_variants,
    name_default_variant,
)
from decentral.integrations.loop.arguments.overrides import EMULATE, MEASUREMENT, read_emulation
from decentral.integrations.loop.measurement.step_log import Measurement

UNKNOWN_RANKS = (
    "the pattern matches no line that a rank has printed from Python, so the first rank that reaches the target counts"
)


@dataclass(frozen=True)
class Plan:
    """What `decentral compare` is asked to do.

    Args:
        command: the command that starts the script, including its launcher.
        variants: the variants to compare; if empty, they are chosen by the method that the script itself uses.
        repetitions: number of runs of each variant.
        target: the value at which a run ends; None to compare the time of a step.
        rates: learning rates to try, of which each variant then uses its best; empty to try none.
        trials: maximum number of trials in a search for each variant's best settings, in place of `rates`.
        steps: number of steps after which a run ends.
        seconds: seconds of training after which a run ends.
        network: the network to emulate, as the YAML of `transport.emulate`.
    """

    command: Sequence[str]
    variants: Sequence[Variant] = ()
    repetitions: int = 6
    target: Target | None = None
    rates: Sequence[str] = ()
    trials: int | None = None
    steps: int | None = None
    seconds: float | None = None
    network: str | None = None

    def __post_init__(self) -> None:
        read_emulation(self.variables)  # refuses an invalid `network` before any run

    @property
    def is_tuned(self) -> bool:
        """Whether trials come before the repetitions."""
        return bool(self.rates or self.trials)

    @property
    def graph(self) -> GraphName:
        """The topology whose edges are the only emulated links; None if all pairs are links."""
        section = validate_sections(transport={"emulate": read_emulation(self.variables)}).transport.emulate
        return None if section is None else section.named_graph

    @property
    def variables(self) -> dict[str, str]:
        """Environment variables that the runs of all variants get."""
        return {} if self.network is None else {EMULATE: self.network}


class _JobSize(NamedTuple):
    """Size of the job that the command starts."""

    ranks: int
    hosts: int
    cores: int
    """Cores that a rank may use, on the host with the fewest."""


class ScriptComparer:
    """Compares variants of a script.

    Args:
        folder: folder of the comparison, in which each run gets a subfolder.
        log: called with a line about each run.

    Attributes:
        advice: takes the place of a comparison for a script with plain DDP, unless the plan has variants or a target.
    """

    def __init__(self, plan: Plan, folder: Path, log: Callable[[str], None]) -> None:
        self._plan = plan
        self._folder = folder.resolve()
        self._log = log
        self._variants = _build_records(plan.variants or [Variant(SCRIPT, {})])
        self._job = _JobSize(ranks=1, hosts=1, cores=1)  # until a run has told
        self._has_own_ddp = False
        self.advice: Advice | None = None

    def run(self) -> None:
        """Tune the variants if the plan says so, then run their repetitions, rotating the order each time.

        Raises:
            ConfigError: the command cannot be started, or no variant has finished a run.
            KeyboardInterrupt: the user has interrupted it; what was measured is kept.
        """
        already_run = None  # the variant whose first repetition is done
        if not self._plan.variants:
            # Run the script as it is first: its own method decides what to compare it with.
            script = self._variants[0]
            if self._plan.is_tuned:
                self._tune(script)
            else:
                self._repeat(script, 0)
                already_run = script
            if self.advice is not None:
                return
            if not self._has_own_ddp:
                self._variants += _build_records(choose_variants(script.method, self._plan.graph))
            elif script.error is None:
                self._variants += _build_records(choose_ddp_variants(script.method))
        for variant in self._variants:
            if self._plan.is_tuned and not variant.trials:
                self._tune(variant)
        for repetition in range(self._plan.repetitions):
            start = repetition % len(self._variants)
            for variant in [*self._variants[start:], *self._variants[:start]]:
                is_done = repetition == 0 and variant is already_run
                if variant.error is None and not is_done:
                    self._repeat(variant, repetition)
        if not self.has_runs:
            first = self._variants[0]
            raise ConfigError(f"no variant has finished a run; {first.name}: {first.error}")

    def _tune(self, variant: ScriptVariant) -> None:
        """Choose a variant's settings for its repetitions."""

        def run(variables: Mapping[str, str], label: str, max_seconds: float | None) -> ScriptRun | str:
            return self._run(variant, variables, label, 0, max_seconds)

        assert self._plan.target is not None
        best = VariantTuner(variant, self._plan.target, run).tune(self._plan.rates, self._plan.trials)
        if best.error is None:
            self._log(f"{variant.name}: {describe_settings(to_candidate(best, self._plan.target))}")

    def _repeat(self, variant: ScriptVariant, repetition: int) -> None:
        """Run a variant once, and keep its measurement or its error."""
        result = self._run(variant, variant.variables, str(repetition), repetition)
        if isinstance(result, str):
            variant.error = result
        else:
            variant.runs.append(result)
            self.write()  # now, since the comparison may be killed

    def _run(
        self,
        variant: ScriptVariant,
        variables: Mapping[str, str],
        label: str,
        repetition: int,
        max_seconds: float | None = None,
    ) -> ScriptRun | str:
        """Run the command once; return what was measured, or a text that says what went wrong.

        Args:
            variables: environment variables that select the variant and its settings.
            label: name of the run's folder within the variant's.
            max_seconds: seconds of training after which the run ends, in place of the plan's.
        """
        plan = self._plan
        target = self._plan.target
        folder = self._folder / method_folder_name(self._variants.index(variant), variant.name) / label
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        pattern = target.pattern.pattern if target and target.pattern else None
        may_advise = target is None and not plan.variants and not variables
        seconds = max_seconds or plan.seconds
        measurement = Measurement(str(folder), plan.steps, seconds, target is not None, pattern, may_advise)
        variables = {**variables, **plan.variables, MEASUREMENT: measurement.to_json()}
        outcome = run_command(plan.command, variables, folder, target, self._log)
        logs = RunLogs.read(folder)
        variant.method = logs.method or variant.method
        variant.momentum = variant.momentum if logs.momentum is None else logs.momentum
        variant.transport = logs.transport or variant.transport
        self._has_own_ddp |= logs.has_own_ddp
        if outcome.error is None and (advice := Advice.read(logs)) is not None:
            self.advice = advice
            return "it was stopped once its ratio was measured"
        values = [] if target is None else logs.list_values(target, outcome.printed)
        error = outcome.error or _explain_missing_steps(logs)
        if error is None and target is not None and not values:
            error = _explain_missing_values(logs, target)
        if error is not None:
            self._log(f"{variant.name} {label} failed: {error}; its output is in {folder / LOG_FILE}")
            return error
        if pattern is not None and len(logs.events) > 1 and not logs.find("print"):
            self._log(f"{variant.name} {label}: {UNKNOWN_RANKS}")
        self._record_job_size(logs)
        run = ScriptRun(
            repetition=repetition,
            **summarize_steps([*logs.find("end").values()]),
            arrived_s=None if target is None else find_arrival(values, target),
            last_value=None if target is None else target.choose_worst(samples[-1][1] for samples in values),
        )
        self._log(f"{variant.name} {label}: {_describe_run(run, target)}")
        return run

    def _record_job_size(self, logs: RunLogs) -> None:
        events = logs.find("method").values()  # one of each rank
        hosts = {event["host"] for event in events}
        self._job = _JobSize(ranks=len(events), hosts=len(hosts), cores=min(event["cores"] for event in events))

    @property
    def has_runs(self) -> bool:
        """Whether at least one run has succeeded."""
        return any(variant.runs for variant in self._variants)

    def build_document(self) -> ScriptComparison:
        """Return the results so far."""
        has_target = self._plan.target is not None
        variants = self._variants
        measured = [variant for variant in variants if variant.runs]
        baseline = _choose_baseline(measured, is_on_graph=self._plan.graph is not None)
        ranks, hosts, cores = self._job
        document = ScriptComparison(
            command=list(self._plan.command),
            target=None if self._plan.target is None else str(self._plan.target),
            repetitions=self._plan.repetitions,
            ranks=ranks,
            hosts=hosts,
            cores=cores,
            network=self._plan.network,
            trials=self._plan.trials,
            variants=variants,
            baseline=None if baseline is None else baseline.name,
            ratios={},
            notes=build_notes(variants, baseline, has_target),
            versions=collect_versions(),
        )
        return add_ratios(document)

    def write(self) -> ScriptComparison:
        """Write the results so far into the folder, and return them."""
        document = self.build_document()
        write_json(self._folder / DOCUMENT_FILE, document.model_dump(mode="json"))
        return document


def _choose_baseline(variants: Sequence[ScriptVariant], *, is_on_graph: bool) -> ScriptVariant | None:
    """Return the first variant that trains by DDP or stands for it, or else the first of all; None without variants."""
    for name in (TREES_FOR_DDP, DDP) if is_on_graph else (DDP,):
        for variant in variants:
            if name_default_variant(variant.method) == name:
                return variant
    return variants[0] if variants else None


def _build_records(variants: Sequence[Variant]) -> list[ScriptVariant]:
    """Return an empty record for each variant, to which its runs are added."""
    return [ScriptVariant(name=variant.name, variables=dict(variant.variables)) for variant in variants]


def _explain_missing_steps(logs: RunLogs) -> str | None:
    """Return why a run that exited without an error lacks the timings of its steps; None if it has them."""
    if not logs.find("method"):
        return "it exited without calling decentral.wrap, and without training a DistributedDataParallel"
    if logs.has_own_ddp and not logs.find("end"):
        return "it ended before its ratio was measured; let it run for ten steps"
    if missing := sorted(logs.events.keys() - logs.find("end").keys()):
        return f"rank {missing[0]} took no step with the first model that decentral.wrap returned"
    if any("step_s" not in end for end in logs.find("end").values()):
        return "it ended after one step; a comparison needs two or more"
    size = next(iter(logs.find("method").values()))["size"]
    if len(logs.events) < size:
        return f"found measurements of {len(logs.events)} of {size} ranks; give an --out folder that all hosts share"
    return None


def _explain_missing_values(logs: RunLogs, target: Target) -> str:
    """Return why a run has no value to compare with the target."""
    steps = next(iter(logs.find("end").values()))["steps"]
    if target.pattern is not None:
        return f"no line of its output matches {target.pattern.pattern!r} in {steps} steps"
    names = ", ".join(logs.list_names()) or "nothing"
    return (
        f"it reported {names} in {steps} steps, not {target.name}; call decentral.log_metrics({target.name}=...), give "
        "--pattern, or let it run longer"
    )


def _describe_run(run: ScriptRun, target: Target | None) -> str:
    text = f"{run.steps} steps, {1 / run.step_s:.3g} per second" if run.step_s else f"{run.steps} steps"
    if target is None:
        return text
    reached = "not reached" if run.arrived_s is None else f"after {run.arrived_s:.3g} s"
    return f"{text}; {target} {reached}"


def build_notes(variants: Sequence[ScriptVariant], baseline: ScriptVariant | None, has_target: bool) -> list[str]:
    """Return the reasons why the measurements may mislead, one sentence each."""
    notes = [] if baseline is None else _describe_scatter(variants, baseline, has_target)
    if not has_target and len([variant for variant in variants if variant.runs]) > 1:
        notes.append(
            "Methods differ in their progress per step; use --until to compare the time to a target, such as "
            "accuracy=0.9."
        )
    return notes


def _describe_scatter(variants: Sequence[ScriptVariant], baseline: ScriptVariant, has_target: bool) -> list[str]:
    """Return a note if the repetitions of a variant differ more than the variants do."""
    costs_by_name = {}
    for variant in variants:
        times = [run.arrived_s if has_target else run.step_s for run in variant.runs]
        costs_by_name[variant.name] = [seconds for seconds in times if seconds is not None]
    medians = {name: median(costs) for name, costs in costs_by_name.items() if costs}
    if len(medians) < 2 or baseline.name not in medians:
        return []
    spreads = {name: (max(costs_by_name[name]) - min(costs_by_name[name])) / middle for name, middle in medians.items()}
    widest = max(spreads, key=lambda name: spreads[name])
    difference = max(abs(middle / medians[baseline.name] - 1) for middle in medians.values())
    if spreads[widest] <= difference or spreads[widest] == inf:
        return []
    return [
        f"Repetitions of {widest} vary by {spreads[widest]:.0%}, while the variants differ by {difference:.0%}; to "
        "tell them apart, use an idle machine, more --repetitions or longer runs."
    ]
