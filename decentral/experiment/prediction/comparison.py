"""Predict a comparison of real processes in virtual time, and add the results to the measured ones."""

from dataclasses import replace
from pathlib import Path

from decentral.config import Experiment
from decentral.config.networks import GRAPH
from decentral.config.options import method_section
from decentral.config.resolved_methods import ResolvedMethod, resolve_methods
from decentral.errors import ConfigError
from decentral.experiment.comparison.compare import compare_simulated
from decentral.experiment.comparison.tuning import Progress
from decentral.experiment.preparation.consensus_steps import load_consensus_steps, write_consensus_steps
from decentral.experiment.preparation.graph_baselines import choose_baselines
from decentral.experiment.results.comparison import COMPARISON_FILE, Comparison
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.results.run_folder import write_json

PREDICTION_FOLDER = "predicted"  # subfolder of a measured comparison that holds the simulated comparison


def check_predictable(experiment: Experiment) -> None:
    """Raise ConfigError if the experiment has no `clock:` section."""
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
    experiment = _apply_network(choose_baselines(experiment, simulated=False), measured)
    prediction_folder = folder / PREDICTION_FOLDER
    prediction_folder.mkdir(exist_ok=True)
    write_consensus_steps(load_consensus_steps(folder), prediction_folder)
    candidates = [_replace_ddp(method) for method in resolve_methods(experiment)]
    simulated = compare_simulated(experiment, prediction_folder, command, progress, candidates=candidates)
    document = measured.model_copy(update={"predicted": simulated.methods})
    write_json(folder / COMPARISON_FILE, document.model_dump(mode="json"))
    return document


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
