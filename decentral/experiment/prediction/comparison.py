"""Repeats a comparison of real processes in virtual time, and joins the two: either may be the one that is reported."""

from dataclasses import replace
from pathlib import Path

from decentral.config import Experiment
from decentral.config.networks import GRAPH
from decentral.config.options import method_section
from decentral.config.resolved_methods import ResolvedMethod, resolve_methods
from decentral.errors import ConfigError
from decentral.experiment.comparison.compare import WHOLE, compare_simulated
from decentral.experiment.comparison.tuning import Progress
from decentral.experiment.preparation.consensus_steps import load_consensus_steps, write_consensus_steps
from decentral.experiment.preparation.graph_baselines import choose_baselines
from decentral.experiment.results.comparison import COMPARISON_FILE, Comparison
from decentral.experiment.results.method_result import SeedResult
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.results.run_folder import write_json

PREDICTION_FOLDER = "predicted"  # subfolder of a measured comparison that holds the simulated comparison
REAL_FOLDER = "real"  # subfolder of a simulated comparison that holds its `real_seeds`


def check_predictable(experiment: Experiment, *, tunes: bool = False) -> None:
    """Raise ConfigError if the experiment has no `clock:` section, or its real runs are to choose other settings."""
    if tunes:
        raise ConfigError(
            "found --tune with --predict or `real_seeds`, whose simulation would not get the tuned settings; tune "
            "first, as with --simulated, and then set them"
        )
    if experiment.clock is None:
        raise ConfigError(
            "found no clock: section, from which times are predicted; give clock.gradient_s, and latency_s and "
            "rate_bit_s of the links",
            ("clock",),
        )


def predict_comparison(experiment: Experiment, folder: Path, command: str, progress: Progress) -> Comparison:
    """Simulate every method at every seed in virtual time, and add the results to the comparison in the folder.

    DDP is simulated as all-reduce, which sends the same bytes in the same order. If the comparison was measured in a
    network lab, the simulation uses the lab's latencies and rates, except where the experiment's clock gives its own.

    Raises:
        ConfigError: there is no clock, or no finished comparison in the folder.
    """
    check_predictable(experiment)
    measured = read_comparison(folder / COMPARISON_FILE)
    prediction_folder = folder / PREDICTION_FOLDER
    prediction_folder.mkdir(exist_ok=True)
    write_consensus_steps(load_consensus_steps(folder), prediction_folder)
    simulated = simulate_measured(experiment, measured, prediction_folder, command, progress)
    return _write(folder, measured.model_copy(update={"predicted": simulated.methods}))


def simulate_all_seeds(experiment: Experiment, folder: Path, progress: Progress) -> Comparison:
    """Make the folder's comparison, in virtual time as `predict_comparison` does, with the runs of `REAL_FOLDER`."""
    measured = read_comparison(folder / REAL_FOLDER / COMPARISON_FILE)
    simulated = simulate_measured(experiment, measured, folder, measured.command, progress)
    methods = [
        method.model_copy(update={"real_runs": tuple(map(_move_down, real.per_seed))})
        for method, real in zip(simulated.methods, measured.methods, strict=True)
    ]
    return _write(folder, simulated.model_copy(update={"methods": methods}))


def _move_down(run: SeedResult) -> SeedResult:
    return run.model_copy(update={"folder": f"{REAL_FOLDER}/{run.folder}"})


def simulate_measured(
    experiment: Experiment,
    measured: Comparison,
    folder: Path,
    command: str,
    progress: Progress,
    share: slice = WHOLE,
) -> Comparison:
    """Do as `compare_simulated`, with the methods and the network of a comparison on real processes."""
    experiment = _apply_network(choose_baselines(experiment, simulated=False), measured)
    candidates = [_replace_ddp(method) for method in resolve_methods(experiment)]
    return compare_simulated(experiment, folder, command, progress, candidates=candidates, share=share)


def _write(folder: Path, comparison: Comparison) -> Comparison:
    write_json(folder / COMPARISON_FILE, comparison.model_dump(mode="json"))
    return comparison


def _apply_network(experiment: Experiment, measured: Comparison) -> Experiment:
    """Return the experiment with the lab's or the emulated links in its clock; what the clock gives itself stays."""
    network = measured.network
    if network is None or experiment.clock is None:
        return experiment
    links: dict[str, object] = {
        "latency_s": network.latency_s or 0.0,
        "node_rate_bit_s": network.rate_bit_s,
        **network.matrices,
    }
    if (emulate := experiment.transport.emulate) and measured.links and measured.links.network == GRAPH:
        links["network"] = emulate.network or GRAPH
    given = experiment.clock.model_fields_set
    clock = experiment.clock.model_copy(update={key: link for key, link in links.items() if key not in given})
    return experiment.model_copy(update={"clock": clock})


def _replace_ddp(method: ResolvedMethod) -> ResolvedMethod:
    """Return `allreduce` or `powersgd` in place of DDP, which cannot be simulated; any other method stays."""
    if method.algorithm.name != "ddp":
        return method
    options = method.algorithm.model_dump()
    name, kept = ("powersgd", "rank") if options["compression"] == "low-rank" else ("allreduce", "compression")
    section = method_section(name).model_validate({"name": name, "every": options["every"], kept: options[kept]})
    return replace(method, algorithm=section)
