"""Adds the limit to a comparison: all-reduce over a network that costs nothing, simulated in virtual time.

The limit shows how much time a method loses to communication. A method's speed-up over it is called its efficiency.
"""

import warnings
from pathlib import Path
from statistics import harmonic_mean

from decentral.config import Clock, Experiment, Topology, Transport
from decentral.config.options import method_section
from decentral.experiment.comparison.compare import WHOLE, compare_simulated
from decentral.experiment.comparison.tuning import Progress
from decentral.experiment.prediction.machine_probe import measure_step_seconds
from decentral.experiment.preparation.gradient_times import complete_clock, read_gradient_seconds
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.experiment.results.comparison import COMPARISON_FILE, Comparison
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.results.run_folder import write_json
from decentral.experiment.results.speedups import add_efficiencies, add_times_to_same_loss

LIMIT_FOLDER = "limit"
LIMIT_NAME = "all-reduce, free network"
BUDGET_DIVISORS = (256, 64, 16, 8, 4, 2)
"""Without a target, the limit also runs for the budget divided by each of these, with a whole learning-rate schedule
each time. These runs show how long the limit needs for any loss."""


def add_limit(experiment: Experiment, folder: Path, progress: Progress, tuning: bool = False) -> None:
    """Simulate the limit at every seed, and add it and each method's efficiency to the comparison in a folder."""
    compared = read_comparison(folder / COMPARISON_FILE)
    limit, *shorter_limits = simulate_limits(experiment, compared, folder, progress, tuning)
    if shorter_limits:
        limit, *methods = add_times_to_same_loss(compared.methods, [*shorter_limits, limit])
    else:
        limit, *methods = add_efficiencies([limit, *compared.methods], limit)
    document = compared.model_copy(update={"limit": limit, "methods": methods})
    write_json(folder / COMPARISON_FILE, document.model_dump(mode="json"))


def simulate_limits(
    experiment: Experiment,
    compared: Comparison,
    folder: Path,
    progress: Progress,
    tuning: bool = False,
    share: slice = WHOLE,
) -> list[MethodResult]:
    """Return the limit's results for the whole budget, and then for any shorter ones, at a `share` of seeds."""
    budget_s = experiment.budget_s
    changes: dict[str, dict[str, object]] = {LIMIT_FOLDER: {}}
    if compared.target is None and budget_s is not None:
        for divisor in BUDGET_DIVISORS:
            changes[f"{LIMIT_FOLDER}/{divisor}th"] = {"budget_s": budget_s / divisor, "evaluate_every_s": budget_s}

    def simulate(name: str) -> MethodResult:
        (folder / name).mkdir(parents=True, exist_ok=True)
        changed = limit_experiment.model_copy(update=changes[name])
        (result,) = compare_simulated(changed, folder / name, compared.command, progress, tuning, share=share).methods
        runs = [run.model_copy(update={"folder": f"{name}/{run.folder}"}) for run in result.per_seed]
        return result.model_copy(update={"name": LIMIT_NAME, "baseline": True, "per_seed": runs})

    with warnings.catch_warnings(action="ignore"):  # the compared runs gave the same warnings
        limit_experiment = _build_limit_experiment(experiment, compared)
        return [*map(simulate, changes)]


def _build_limit_experiment(experiment: Experiment, compared: Comparison) -> Experiment:
    """Return an experiment of all-reduce over free links, whose nodes never fail and all have the mean speed."""
    changes: dict[str, object] = {
        "label": None,
        "compare": [],
        "baselines": [],
        "participation": None,
        "stragglers": [],
        "transport": Transport(),
        "vectorize": experiment.vectorize is not False,
        "algorithm": method_section("allreduce")(name="allreduce"),
        "topology": Topology(name="complete"),
        "tune": experiment.tune.model_copy(update={"only": {}}) if experiment.tune else None,
    }
    allreduce = experiment.model_copy(update=changes)
    if compared.clock == "virtual" and (clock := complete_clock(experiment)) is not None:
        step_s = harmonic_mean(read_gradient_seconds(clock, experiment.nodes))
    else:
        step_s = max(measure_step_seconds(prepare_main_method(allreduce)), experiment.least_gradient_s or 0.0)
    return allreduce.model_copy(update={"clock": Clock(gradient_s=step_s, latency_s=0, rate_bit_s=None)})
