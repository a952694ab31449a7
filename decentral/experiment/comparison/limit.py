"""The limit of a comparison: all-reduce over a network that costs nothing, in virtual time."""

import warnings
from pathlib import Path
from statistics import harmonic_mean

from decentral.config import Clock, Experiment, Topology, Transport
from decentral.config.options import method_section
from decentral.experiment.comparison.compare import compare_simulated
from decentral.experiment.comparison.tuning import Progress
from decentral.experiment.prediction.machine_probe import measure_step_seconds
from decentral.experiment.results.comparison import COMPARISON_FILE, Comparison
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.results.run_folder import write_json
from decentral.experiment.results.speedups import add_efficiencies, add_times_to_same_loss
from decentral.experiment.setup.gradient_times import read_gradient_seconds
from decentral.experiment.setup.preparation import prepare_main_method

LIMIT_FOLDER = "limit"
LIMIT_NAME = "all-reduce, free network"
PARTS = (256, 64, 16, 8, 4, 2)
"""Without a target, the limit also runs for these parts of the budget, each with a whole learning-rate schedule."""


def add_limit(experiment: Experiment, folder: Path, progress: Progress, tuning: bool = False) -> None:
    """Simulate the limit at every seed, and add it and each method's efficiency to the comparison in a folder."""
    compared = read_comparison(folder / COMPARISON_FILE)

    def simulate(name: str, budget_s: float | None, **changes: object) -> MethodResult:
        (folder / name).mkdir(parents=True, exist_ok=True)
        changed = free.model_copy(update={"budget_s": budget_s, **changes})
        (found,) = compare_simulated(changed, folder / name, compared.command, progress, tuning).methods
        runs = [run.model_copy(update={"folder": f"{name}/{run.folder}"}) for run in found.per_seed]
        return found.model_copy(update={"name": LIMIT_NAME, "baseline": True, "per_seed": runs})

    with warnings.catch_warnings(action="ignore"):  # the other runs gave the same
        free = _free_network(experiment, compared)
        budget_s = experiment.budget_s
        limit = simulate(LIMIT_FOLDER, budget_s)
        if compared.target is None and budget_s is not None:
            short = [simulate(f"{LIMIT_FOLDER}/{n}th", budget_s / n, evaluate_every_s=budget_s) for n in PARTS]
            limit, *methods = add_times_to_same_loss(compared.methods, [*short, limit])
        else:
            limit, *methods = add_efficiencies([limit, *compared.methods], limit)
    document = compared.model_copy(update={"limit": limit, "methods": methods})
    write_json(folder / COMPARISON_FILE, document.model_dump(mode="json"))


def _free_network(experiment: Experiment, compared: Comparison) -> Experiment:
    """Return the experiment of all-reduce, whose nodes never fail and all have the mean speed of the experiment's."""
    changes: dict[str, object] = {"compare": [], "baselines": [], "participation": None, "stragglers": []}
    changes["transport"] = Transport()
    changes |= {"algorithm": method_section("allreduce")(name="allreduce"), "topology": Topology(name="complete")}
    changes["tune"] = experiment.tune and experiment.tune.model_copy(update={"only": {}})
    free = experiment.model_copy(update=changes)
    if compared.clock == "virtual" and experiment.clock is not None:
        step_s = harmonic_mean(read_gradient_seconds(experiment.clock, experiment.nodes))
    else:
        step_s = max(measure_step_seconds(prepare_main_method(free)), experiment.least_gradient_s or 0.0)
    return free.model_copy(update={"clock": Clock(gradient_s=step_s, latency_s=0, rate_bit_s=None)})
