"""`decentral topology walk NAME`: simulate tokens on a graph and measure how fast their visits approach the target."""

from dataclasses import dataclass
from math import isfinite
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson, Force, GraphName, Kernel
from decentral.cli.topology import load_topology
from decentral.cli.topology_gallery import PICTURE_SUFFIXES, Nodes, check_output, write_file
from decentral.config.text_encoding import NoTextError, decode
from decentral.errors import ConfigError
from decentral.experiment.report.console import print_table, stdout

if TYPE_CHECKING:
    from decentral.topology.analysis.walk_analysis import WalkAnalysis, WalkStatistics
    from decentral.topology.topology import Topology
    from decentral.topology.walks.markov_chain import Chain

DEFAULT_ALPHA = 10.0
SHOWN_DISTANCES = 4
MAX_TARGET_BYTES = 2**22


@dataclass(frozen=True, eq=False)
class WalkResult:
    """A walk, its analysis, and the statistics of its simulated tokens."""

    label: str
    chain: "Chain"
    on_target: bool  # whether the walk's stationary distribution is the target of the requested walk
    analysis: "WalkAnalysis"
    survey: "WalkStatistics"


def walk(
    name: GraphName,
    nodes: Nodes = None,
    kernel: Kernel = "srrw",
    alpha: Annotated[
        float | None,
        typer.Option(
            "--alpha", metavar="A", help="Strength of the repulsion from visited nodes (srrw, hdt); default: 10."
        ),
    ] = None,
    target: Annotated[
        str | None,
        typer.Option(
            "--target",
            metavar="TARGET",
            help="Target distribution: uniform, degree, or a file with one number per node.",
        ),
    ] = None,
    steps: Annotated[
        int, typer.Option("--steps", min=1, max=10_000_000, metavar="N", help="Visits per token.")
    ] = 10_000,
    tokens: Annotated[
        int, typer.Option("--tokens", min=1, max=10_000, metavar="N", help="Number of tokens, simulated independently.")
    ] = 100,
    seed: Annotated[int, typer.Option("--seed", min=0, metavar="S", help="Seed of the tokens' paths.")] = 0,
    options: Annotated[
        list[str] | None,
        typer.Option("-s", "--set", metavar="KEY=VALUE", help="Set an option of the graph, or its `weights`."),
    ] = None,
    json: AsJson = False,
    out: Annotated[
        Path | None, typer.Option("-o", metavar="FILE", help="Image file for a plot of the visits: .svg, .png or .pdf.")
    ] = None,
    force: Force = False,
) -> None:
    """Simulate tokens that walk a graph, and show how fast their visit frequencies approach the target distribution."""
    check_output(out, PICTURE_SUFFIXES, force)
    _, topology = load_topology(name, nodes, options or (), mixes=kernel == "weighted")
    requested, others = _build_chains(topology, kernel, alpha, target)
    walks = _simulate_walks([requested, *others], steps, tokens, seed)
    if out is not None:
        _draw(walks, topology, seed, out)
    if json:
        document = {"name": topology.name, "nodes": topology.nodes, "edges": len(topology.edges), "seed": seed}
        print_json(
            document | {"target": requested.target.tolist(), "tokens": tokens, "walks": list(map(_to_document, walks))}
        )
    else:
        _print(walks, topology)


def _build_chains(
    topology: "Topology", kernel: str, alpha: float | None, target: str | None
) -> tuple["Chain", list["Chain"]]:
    """Build the requested walk, and for comparison the same walk without memory and the simple walk."""
    from decentral.topology.walks.markov_chain import build_chain, build_walk_graph
    from decentral.topology.walks.random_walk import Walk

    graph = build_walk_graph(topology, kernel)
    plain = Walk(kernel)
    requested = Walk(kernel, (DEFAULT_ALPHA if plain.has_memory else 0.0) if alpha is None else alpha)
    parsed_target = target if target in (None, "uniform", "degree") else _read_target(Path(str(target)))
    first = build_chain(graph, requested, parsed_target)  # type: ignore[arg-type]
    others = [build_chain(graph, requested.memoryless, first.target)] if requested.has_memory else []
    return first, others + ([build_chain(graph, Walk("simple"))] if kernel != "simple" else [])


def _read_target(path: Path) -> list[float]:
    """Read the numbers of a target file: one per line, `#` begins a comment."""
    if not path.is_file():
        raise ConfigError(f"--target {path}: no such file; required: uniform, degree, or a file of one number per node")
    with path.open("rb") as file:
        content = file.read(MAX_TARGET_BYTES + 1)
    try:
        lines = decode(content[:MAX_TARGET_BYTES], "replace").splitlines()
    except NoTextError as error:
        raise ConfigError(f"{path}: {error}; required: one number per node") from error
    numbers: list[float] = []
    for number, line in enumerate(lines, start=1):
        text = line.partition("#")[0].strip()
        try:
            numbers += [float(text)] if text else []
        except ValueError as error:
            raise ConfigError(f"{path}:{number}: found {text[:40]!r}; required: one finite number above 0") from error
    if len(content) > MAX_TARGET_BYTES:
        raise ConfigError(f"{path} is larger than {MAX_TARGET_BYTES // 2**20} MB; required: one number per node")
    return numbers


def _simulate_walks(chains: list["Chain"], steps: int, tokens: int, seed: int) -> list[WalkResult]:
    import numpy as np

    from decentral.topology.analysis.walk_analysis import analyze_walk, logarithmic_marks, simulate_walks

    target = chains[0].target
    marks = logarithmic_marks(steps)
    return [
        WalkResult(
            _label(chain),
            chain,
            bool(np.allclose(chain.target, target, rtol=1e-9, atol=0)),
            analyze_walk(chain),
            simulate_walks(chain, steps, marks, tokens, seed, target),
        )
        for chain in chains
    ]


def _label(chain: "Chain") -> str:
    return f"{chain.walk.kernel}, alpha {chain.walk.alpha:g}" if chain.walk.has_memory else chain.walk.kernel


def _predict_distances(result: WalkResult) -> list[float] | None:
    """Predict the mean distances by the limit law; None if the walk has no such law or another target."""
    predicted = [result.analysis.predict_distance(visits) for visits in result.survey.marks.tolist()]
    known = [distance for distance in predicted if distance is not None]
    return known if known and result.on_target else None


def _to_document(result: WalkResult) -> dict[str, Any]:
    """Return a walk as a document; None stands for infinity and for values that are not computed."""
    import numpy as np

    analysis = result.analysis
    survey = result.survey
    low, high = np.quantile(survey.distances, [0.1, 0.9], axis=0)
    mixing = analysis.mixing_time
    return {
        "kernel": result.chain.walk.kernel,
        "alpha": result.chain.walk.alpha,
        "asks": result.chain.walk.requires,
        "on_target": result.on_target,
        "gap": analysis.gap,
        "mixing_time": mixing if mixing is not None and isfinite(mixing) else None,
        "mixing_time_exact": analysis.mixing_time_exact,
        "asymptotic_variance": analysis.variance,
        "cover_time": {
            "covered": survey.covered_share,
            "p10": survey.cover_time_quantile(0.1),
            "median": survey.cover_time_quantile(0.5),
            "p90": survey.cover_time_quantile(0.9),
        },
        "distance": {
            "visits": survey.marks.tolist(),
            "mean": survey.distances.mean(axis=0).tolist(),
            "p10": low.tolist(),
            "p90": high.tolist(),
            "predicted": _predict_distances(result),
        },
        "return_times": analysis.return_times.tolist(),
        "share_of_visits": (survey.visits.sum(axis=0) / survey.visits.sum()).tolist(),
    }


def _print(walks: list[WalkResult], topology: "Topology") -> None:
    import numpy as np

    marks = walks[0].survey.marks
    requested = walks[0].chain
    steps = int(marks[-1])
    columns = np.flatnonzero(np.isin(marks, [steps // 10**k for k in range(SHOWN_DISTANCES)])).tolist()
    distance_titles = [f"TV at {marks[at]:,}" for at in columns]
    rows = []
    for one in walks:
        variance = one.analysis.variance if one.on_target else None
        distances = one.survey.distances.mean(axis=0)[columns]
        shown = [f"{distance:.4f}" for distance in distances.tolist()]
        shown_variance = "-" if variance is None else f"{variance:.4g}"
        rows.append((one.label, *shown, shown_variance, _format_cover_time(one.survey)))
    out = stdout()
    tokens = len(walks[0].survey.visits)
    out.print(f"  {topology.name}: {topology.nodes} nodes, {len(topology.edges)} edges; {tokens} independent tokens")
    print_table(("walk", *distance_titles, "asymptotic variance", "visits to cover (10-90 %)"), rows)
    for line in _notes(walks, requested):
        out.print(line)


def _format_cover_time(survey: "WalkStatistics") -> str:
    middle, low, high = (survey.cover_time_quantile(share) for share in (0.5, 0.1, 0.9))
    if middle is None:
        return f"{survey.covered_share:.0%} covered"
    return f"{middle:,.0f} ({low:,.0f}-{'' if high is None else f'{high:,.0f}'})"


def _notes(walks: list[WalkResult], requested: "Chain") -> list[str]:
    base = walks[0].analysis
    lines = [
        "  TV: total variation distance between the visit frequencies and the target, mean over the tokens;",
        "  asymptotic variance: the limit of the number of visits times the frequencies' variance, summed over the "
        "nodes",
    ]
    if base.gap is not None:
        without = "without its memory, " if requested.walk.has_memory else ""
        lines.append(f"  {without}mixing time to 1/4: {_format_mixing_time(base)}; spectral gap {base.gap:.4g}")
    if base.variance is not None:
        predicted = base.predict_distance(int(walks[0].survey.marks[-1]))
        lines.append(f"  TV after the last visit as predicted from the variance: {predicted:.4f}")
    for one in walks:
        if not one.on_target:
            far = abs(one.chain.target - requested.target).sum() / 2
            lines.append(f"  {one.label} visits nodes in proportion to their degrees, so its TV tends to {far:.4f}")
    if requested.walk.has_memory:
        carried = f"{8 * requested.n:,} bytes in each message if the token carries all counts"
        lines.append(f"  each hop needs the {requested.walk.requires}: {carried}")
    return lines


def _format_mixing_time(analysis: "WalkAnalysis") -> str:
    if analysis.mixing_time is None:
        return "not computed"
    if not isfinite(analysis.mixing_time):
        return "never, as the walk is periodic"
    return f"{'' if analysis.mixing_time_exact else 'at most '}{analysis.mixing_time:,.0f} hops"


def _draw(walks: list[WalkResult], topology: "Topology", seed: int, out: Path) -> None:
    from decentral.experiment.report.walk_figure import Curve, WalkVisits, draw_walks

    shown = [walks[0], *walks[-1:]] if len(walks) > 1 else walks
    target = walks[0].chain.target
    title = f"token 0 of seed {seed}"
    visited = [WalkVisits(one.label, one.survey.visits[0]) for one in shown]
    curves = [Curve(one.label, one.survey.marks, one.survey.distances, _predict_distances(one)) for one in walks]
    write_file(out, draw_walks(topology.graph, target, visited, curves, title, out.suffix.lower()[1:]))
