"""`decentral topology explain NAME`: analyze a graph, and list the methods that can run on it."""

from math import ceil, log
from typing import TYPE_CHECKING, Annotated

import typer

from decentral.cli.console import print_json
from decentral.cli.explain import format_analysis
from decentral.cli.options import AsJson, GraphName, GraphOptions
from decentral.cli.topology import format_names, get_names, load_topology
from decentral.config.units import COUNTS, SIZES, parse_option
from decentral.errors import ConfigError
from decentral.experiment.report.console import print_table, stdout

if TYPE_CHECKING:
    from decentral.topology.analysis.explanation import Explanation
    from decentral.topology.analysis.summary import TopologyAnalysis
    from decentral.topology.analysis.traffic import Traffic

MAX_NODES = 100_000
SHOWN_RATES = (1 / 16, 1 / 4, 1 / 2, 1, 3 / 2)  # learning rates of the printed table, as shares of the best

Parameters = Annotated[
    str | None, typer.Option("--parameters", metavar="D", help="Number of model parameters, such as 10M; 4 bytes each.")
]
ModelBytes = Annotated[str | None, typer.Option("--model-bytes", metavar="SIZE", help="Model size, such as 40MB.")]
Noise = Annotated[
    float,
    typer.Option(
        "--noise",
        metavar="ZETA",
        help="Gradient noise of the quadratic model problem, above 1; Vogels et al. 2022 use 50.",
    ),
]


def explain(
    name: GraphName,
    nodes: Annotated[
        int | None, typer.Option("--nodes", metavar="N", help="Number of nodes; default: the graph's fixed size, or 8.")
    ] = None,
    options: GraphOptions = None,
    parameters: Parameters = None,
    model_bytes: ModelBytes = None,
    noise: Noise = 50.0,
    json: AsJson = False,
) -> None:
    """Analyze a graph: its effective number of neighbors, suitable learning rates, and the methods that run on it."""
    from decentral.topology.analysis.explanation import explain_topology
    from decentral.topology.analysis.quadratic_rates import check_noise

    if nodes is not None:
        check_nodes(nodes)
    check_noise(noise)
    model_size = parse_model_bytes(parameters, model_bytes)
    section, topology = load_topology(name, nodes, options or ())
    explanation = explain_topology(topology, noise)
    if json:
        print_json(section.model_dump(mode="json") | explanation.as_dict(model_size) | get_names(topology))
        return
    out = stdout()
    out.print(name)
    for line in [*format_analysis(explanation.analysis), *_notes(explanation.analysis), *format_names(topology)]:
        out.print(line)
    out.print(f"  {_format_traffic(explanation.traffic, model_size)}")
    _print_neighbors(explanation)
    _print_rates(explanation)
    out.print("\nmethods that can run on it:")
    verdicts = explanation.compatibilities
    print_table((), [(each.method, "yes" if each.admitted else "no", each.reason) for each in verdicts])


def check_nodes(nodes: int, most: int = MAX_NODES) -> None:
    """Raise ConfigError if the number of nodes is out of range."""
    if not 1 <= nodes <= most:
        raise ConfigError(f"--nodes {nodes}; required: 1 to {most:,}")


def parse_model_bytes(parameters_text: str | None, bytes_text: str | None) -> float | None:
    """Return the model's size in bytes from `--parameters` or `--model-bytes`; None if neither is given.

    Raises:
        ConfigError: an option is malformed, or both are given.
    """
    from decentral.topology.analysis.traffic import BYTES_PER_PARAMETER

    if parameters_text is not None and bytes_text is not None:
        raise ConfigError("--parameters and --model-bytes both set the model's size; give one of them")
    if bytes_text is not None:
        return parse_option("--model-bytes", bytes_text, SIZES)
    if parameters_text is None:
        return None
    return BYTES_PER_PARAMETER * parse_option("--parameters", parameters_text, COUNTS)


def _notes(analysis: "TopologyAnalysis") -> list[str]:
    descriptions = {1: "the same in every round", None: "resampled in every round"}
    schedule = descriptions.get(analysis.period, f"a period of {analysis.period} turns")
    notes = [f"  mixing matrix {analysis.mixing.replace('-', ' ')}, {schedule}"]
    if analysis.period != 1 or analysis.mixing != "symmetric":
        notes.append(f"  the spectral gap is 1 minus {analysis.gap_of}")
    return notes


def _format_traffic(traffic: "Traffic", model_bytes: float | None) -> str:
    from decentral.experiment.report.quantities import format_value, in_bytes

    mean = traffic.messages_mean
    busiest = traffic.messages_busiest
    text = f"messages per node and round {mean:.4g}, busiest node {busiest}"
    if model_bytes is None:
        return text
    return (
        f"{text}; of {format_value(in_bytes, model_bytes)} each: {format_value(in_bytes, mean * model_bytes)}, busiest "
        + format_value(in_bytes, busiest * model_bytes)
    )


def _print_neighbors(explanation: "Explanation") -> None:
    out = stdout()
    if not explanation.neighbors:
        out.print(f"\neffective number of neighbors: {explanation.method}")
        return
    out.print("\neffective number of neighbors n_W (from 1, no averaging, to the number of nodes, exact averaging):")
    found = [each for _, each in explanation.neighbors]
    mean = ["-" if each is None else f"{each.mean:.4g}" for each in found]
    worst = ["-" if each is None or each.worst is None else f"{each.worst:.4g}" for each in found]
    titles = ["gamma", *(f"{gamma:g}" for gamma, _ in explanation.neighbors)]
    print_table(titles, [["mean", *mean], ["worst node", *worst]])
    out.print(f"  {explanation.method}")
    if any(found is None for _, found in explanation.neighbors):
        out.print("  -: gossip is too slow on this graph to find n_W at this gamma in the turns that were simulated")


def _print_rates(explanation: "Explanation") -> None:
    best = explanation.best
    if best is None:
        return
    out = stdout()
    out.print(
        f"\nD-SGD on a random quadratic of noise {explanation.noise:g}; a round multiplies E||x||^2 by 1 - convergence "
        "rate:"
    )
    rows = [(f"{lr:.4g}", *_rate_cells(rate)) for lr, rate in explanation.rates_near_best(SHOWN_RATES)]
    print_table(("learning rate", "convergence rate", "rounds to a thousandth"), rows, ())
    out.print(
        f"  best learning rate {best.learning_rate:.4g} with convergence rate {best.rate:.4g}; from "
        f"{best.largest_stable:.4g} on, E||x||^2 grows"
    )


def _rate_cells(rate: float | None) -> tuple[str, str]:
    if rate is None:
        return "-", "-"
    return f"{rate:.4g}", f"{ceil(log(1e-3) / log(1 - rate))}" if 0 < rate < 1 else "never"
