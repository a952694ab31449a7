"""`decentral topology rank`: rank the gallery's graphs for a number of nodes, a degree and links."""

from math import isfinite
from typing import TYPE_CHECKING, Annotated, Any

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson, Force, LinkLatency, Picture
from decentral.cli.topology_explain import ModelBytes, Noise, Parameters, check_nodes, parse_model_bytes
from decentral.cli.topology_gallery import PICTURE_SUFFIXES, check_output
from decentral.config.units import RATES, TIMES, parse_option
from decentral.errors import ConfigError
from decentral.experiment.report.console import print_table, stdout

if TYPE_CHECKING:
    from decentral.topology.analysis.ranking import Criterion, LinkProfile, RankedTopology

MAX_NODES = 2000
"""The ranking builds every graph of the gallery, also the complete ones."""


def rank(
    nodes: Annotated[int, typer.Option("--nodes", metavar="N", help="Number of nodes.", show_default=False)],
    degree_max: Annotated[
        int | None, typer.Option("--degree-max", min=1, metavar="D", help="Largest number of neighbors in one round.")
    ] = None,
    gamma: Annotated[
        float | None,
        typer.Option(
            "--gamma",
            metavar="G",
            help="Rank by n_W, the effective number of neighbors, at this decay gamma, instead of by the convergence "
            "rate.",
        ),
    ] = None,
    lr: Annotated[
        float | None, typer.Option("--lr", metavar="ETA", help="Learning rate; default: the best for each graph.")
    ] = None,
    noise: Noise = 50.0,
    parameters: Parameters = None,
    model_bytes: ModelBytes = None,
    link: Annotated[
        str | None,
        typer.Option(
            "--link", metavar="BANDWIDTH", help="Rank by convergence per second at this bandwidth, such as 1gbit."
        ),
    ] = None,
    latency: LinkLatency = None,
    output: Picture = None,
    force: Force = False,
    json: AsJson = False,
) -> None:
    """Rank the gallery's graphs by the predicted convergence rate of D-SGD."""
    from decentral.topology import gallery
    from decentral.topology.analysis.ranking import Criterion, explain_ranking, rank_topologies
    from decentral.topology.drawing.ranking_figure import write_figure

    check_nodes(nodes, MAX_NODES)
    check_output(output, PICTURE_SUFFIXES, force)
    criterion = Criterion(gamma, lr, noise, _parse_link(parse_model_bytes(parameters, model_bytes), link, latency))
    _check(criterion)
    entries, omitted = rank_topologies(gallery.list_names(), nodes, degree_max, criterion)
    if not entries:
        bound = "" if degree_max is None else f" and at most {degree_max} neighbors in a round; raise --degree-max"
        raise ConfigError(f"no graph of the gallery has {nodes} nodes{bound}")
    sentences = list(filter(None, [_describe_score(criterion), explain_ranking(entries, criterion)]))
    at_most = "" if degree_max is None else f", at most {degree_max} neighbors in a round"
    title = f"{nodes} nodes{at_most}"
    if output is not None:
        write_figure(entries, criterion, title, output)
    if json:
        print_json(
            {
                "nodes": nodes,
                "degree_max": degree_max,
                "noise": noise,
                "ranking": [_row(position, entry) for position, entry in enumerate(entries, start=1)],
                "omitted": {one.name: one.reason for one in omitted},
                "notes": sentences,
            }
        )
        return
    out = stdout()
    out.print(title)
    _print_table(entries, criterion)
    for sentence in sentences:
        out.print(f"  {sentence}")
    if omitted:
        out.print("\nnot ranked:")
    for one in omitted:
        out.print(f"  {one.name}: {one.reason}")


def _check(criterion: "Criterion") -> None:
    from decentral.topology.analysis.effective_neighbors import check_gamma
    from decentral.topology.analysis.quadratic_rates import check_learning_rate, check_noise

    check_noise(criterion.noise)
    if criterion.gamma is not None:
        check_gamma(criterion.gamma)
        if criterion.learning_rate is not None or criterion.link is not None:
            raise ConfigError("--gamma ranks by n_W alone; omit --lr and --link, or --gamma")
    if criterion.learning_rate is not None:
        check_learning_rate(criterion.learning_rate)


def _parse_link(model_size: float | None, link: str | None, latency: str | None) -> "LinkProfile | None":
    """Parse the options of the link; return None without `--link`.

    Raises:
        ConfigError: an option is malformed, or one that it needs is missing.
    """
    from decentral.topology.analysis.ranking import LinkProfile

    if link is None:
        if latency is not None or model_size is not None:
            given = "--latency" if latency is not None else "--parameters or --model-bytes"
            raise ConfigError(f"{given} given without --link BANDWIDTH; add --link to rank by convergence per second")
        return None
    if model_size is None:
        raise ConfigError("--link given without the size of the model; give --parameters or --model-bytes")
    return LinkProfile(
        model_size,
        parse_option("--link", link, RATES),
        0.0 if latency is None else parse_option("--latency", latency, TIMES),
    )


def _describe_score(criterion: "Criterion") -> str | None:
    """Explain the last column if it is the convergence per second."""
    if criterion.link is None:
        return None
    return (
        "convergence per second: -ln(1 - convergence per round) divided by a round's time, which is the latency plus "
        f"the bytes of each turn's busiest node at {criterion.link.rate_bit_s / 1e6:g} Mbit/s; computation, equal on "
        "all graphs, is not included"
    )


def _print_table(entries: "list[RankedTopology]", criterion: "Criterion") -> None:
    titles = ["graph", "messages", "gap", "gamma", "n_W", "learning rate", "convergence per round", "stable below"]
    rows = [
        [
            f"{position:>2} {entry.name}",
            str(entry.messages),
            f"{max(entry.gap, 0):.4f}",
            f"{entry.gamma:.4g}",
            f"{entry.neighbors:.4g}",
            f"{entry.learning_rate:.4g}",
            _number(entry.rate),
            f"{entry.largest_stable:.4g}" if isfinite(entry.largest_stable) else "2",
            *([] if entry.round_s is None else [_format_ms(1e3 * entry.round_s), _number(entry.score)]),
        ]
        for position, entry in enumerate(entries, start=1)
    ]
    print_table(titles + (["round", "convergence per second"] if criterion.link is not None else []), rows)


def _format_ms(value: float) -> str:
    return f"{value:,.0f} ms" if value >= 1000 else f"{value:.4g} ms"


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:.4g}"


def _row(position: int, entry: "RankedTopology") -> dict[str, Any]:
    from decentral.topology.analysis.summary import replace_nonfinite

    numbers = {
        "messages": entry.messages,
        "spectral_gap": entry.gap,
        "gamma": entry.gamma,
        "effective_neighbors": entry.neighbors,
        "lr": entry.learning_rate,
        "rate": entry.rate,
        "largest_stable_lr": entry.largest_stable,
        "round_s": entry.round_s,
        "score": entry.score,
    }
    return {"place": position, "name": entry.name, **replace_nonfinite(numbers)}
