"""The report's section on SA-SRRW: how much a stronger repulsion, alpha, lowers the error on the comparison's graph.

SA-SRRW is SGD by a token on a self-repellent random walk, which avoids the nodes that it has visited often.

The errors are not those of the comparison's runs. While `page.py` writes the report, many tokens that each carry one
scalar are simulated on a quadratic problem, and their error is shown beside the formula of the theory; both are in
`walk_convergence.py`. Visit t has the weight gamma = (t + 2)^-a in the counts of visits, and the step size
beta = (t + 2)^-b. `a` is the method's `gamma_decay`, and `b` its `decay`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import matplotlib
import networkx as nx
from markupsafe import Markup
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import LogLocator, NullFormatter

from decentral.experiment.report.figures import Series, style_axes
from decentral.experiment.report.quantities import format_name, format_tick, to_printable
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.conditions import TopologySummary
from decentral.experiment.results.method_result import MethodResult
from decentral.topology.analysis.walk_analysis import logarithmic_marks
from decentral.topology.analysis.walk_convergence import Convergence, simulate_convergence
from decentral.topology.drawing.picture import INK, RC_PARAMS, render_svg
from decentral.topology.walks.markov_chain import Chain, build_chain
from decentral.topology.walks.random_walk import Walk

TOKENS = 400  # number of simulated tokens, with which the mean error is accurate to about a seventh
MAX_VISITS = 20_000  # a longer run is simulated only so far, or a page would take long to write
MAX_NODES = 500  # a larger graph is left out, for the same reason


@dataclass(frozen=True)
class Gain:
    """One alpha as a row of texts: the final mean squared error, and its ratio to the lowest alpha's."""

    name: str
    color: str
    error: str
    ratio: str  # as measured
    limit: str  # the ratio by theory; empty if there is none


@dataclass(frozen=True)
class Repulsion:
    """Simulated convergence on one graph, for the alphas of the methods that use it."""

    graph: str
    visits: int
    tokens: int
    a: float
    b: float
    gains: list[Gain]
    svg: Markup

    @property
    def formula_applies(self) -> bool:
        """Whether the theory's formula applies, which requires a < b."""
        return self.a < self.b

    @property
    def far(self) -> float:
        """Ratio gamma / beta at the last visit; the formula holds once this is large."""
        return float((self.visits + 1.0) ** (self.b - self.a))


class _Setting(NamedTuple):
    """What methods must share for their alphas to be compared."""

    graph: str
    a: float
    b: float


def compute_repulsions(comparison: Comparison, series: Sequence[Series]) -> list[Repulsion]:
    """Simulate the convergence for each graph, a and b for which the comparison has several alphas.

    Methods with a = 1 are left out, since `simulate_convergence` requires a < 1.

    Args:
        series: the comparison's series, for their colors.
    """
    colors = {method_series.name: method_series.color for method_series in series}
    groups: dict[_Setting, dict[float, MethodResult]] = {}
    for method in comparison.methods:
        walk = method.repelled
        if walk is not None and method.topology is not None and walk.gamma_decay < 1:
            methods_by_alpha = groups.setdefault(_Setting(method.topology, walk.gamma_decay, walk.decay), {})
            methods_by_alpha.setdefault(walk.alpha, method)
    return [
        _simulate_repulsion(comparison, setting, dict(sorted(group.items())), colors, f"repulsion-{position}")
        for position, (setting, group) in enumerate(groups.items())
        if len(group) > 1 and comparison.topologies[setting.graph].nodes <= MAX_NODES
    ]


def _simulate_repulsion(
    comparison: Comparison, setting: _Setting, methods: dict[float, MethodResult], colors: dict[str, str], prefix: str
) -> Repulsion:
    """Simulate and draw the convergence for each alpha; `methods` has a method for each, the lowest alpha first."""
    graph, a, b = setting
    visits = min(MAX_VISITS, comparison.rounds * max(method.steps_per_round or 1 for method in methods.values()))
    marks = logarithmic_marks(visits)
    chains = [_build_chain(comparison.topologies[graph], alpha) for alpha in methods]
    convergences = [simulate_convergence(chain, a, b, marks, TOKENS, comparison.seeds[0]) for chain in chains]
    line_colors = [colors[format_name(method.name)] for method in methods.values()]
    alphas = ", ".join(_format_alphas(convergences))
    label = f"Mean squared error of scalar tokens against visits, with the formula, for alpha {alphas}"
    figure = convergence_svg(convergences, line_colors, prefix=prefix, label=label)
    gains = [
        _build_gain(convergence, convergences[0], color)
        for convergence, color in zip(convergences, line_colors, strict=True)
    ]
    return Repulsion(to_printable(graph), visits, TOKENS, a, b, gains, Markup(figure))


def _build_chain(topology: TopologySummary, alpha: float) -> Chain:
    graph = nx.Graph([(i, j) for i, j, _ in topology.edges])
    graph.add_nodes_from(range(topology.nodes))
    return build_chain(graph, Walk("srrw", alpha))


def _format_alphas(convergences: Sequence[Convergence]) -> list[str]:
    return [f"{convergence.alpha:g}" for convergence in convergences]


def _build_gain(convergence: Convergence, base: Convergence, color: str) -> Gain:
    """Build the row of one alpha; `base` is the convergence at the lowest alpha."""
    error = float(convergence.mean_error[-1])
    margin = float(convergence.error_margin[-1])
    limit = ""
    if convergence.limit is not None and base.limit is not None:
        limit = f"{convergence.limit[-1] / base.limit[-1]:.2g}"
    measured = f"{error:.1e} ± {100 * margin / error:.0f}%" if error else "0"
    return Gain(f"{convergence.alpha:g}", color, measured, f"{error / base.mean_error[-1]:.2g}", limit)


@matplotlib.rc_context(RC_PARAMS)
def convergence_svg(convergences: Sequence[Convergence], colors: Sequence[str], *, prefix: str, label: str) -> str:
    """Draw the mean squared errors in bands of twice their standard errors, and the formula as dashed lines.

    Args:
        convergences: the simulated results, one for each alpha.
        colors: one for each alpha.
        prefix: starts every id in the figure; unique in the page.
        label: text for screen readers.
    """
    figure = Figure(figsize=(4.7, 2.9), layout="constrained")
    axes = figure.add_subplot(xscale="log", yscale="log")
    lines = []
    for convergence, color in zip(convergences, colors, strict=True):
        lines += axes.plot(convergence.visits, convergence.mean_error, color=color, linewidth=1.6)
        low = (convergence.mean_error - convergence.error_margin).clip(min=convergence.mean_error / 10)
        axes.fill_between(
            convergence.visits,
            low,
            convergence.mean_error + convergence.error_margin,
            color=color,
            alpha=0.16,
            linewidth=0,
        )
        if convergence.limit is not None:
            axes.plot(convergence.visits, convergence.limit, color=color, linewidth=1, linestyle=(0, (3, 2)))
    names = [f"alpha {alpha}" for alpha in _format_alphas(convergences)]
    if convergences[0].limit is not None:
        lines.append(Line2D([], [], color=INK, linewidth=1, linestyle=(0, (3, 2))))
        names.append("formula")
    figure.legend(lines, names, loc="outside lower left", ncols=3, frameon=False, labelcolor=INK)
    axes.set_xlabel("visits, log scale", color=INK)
    axes.set_ylabel("mean squared error, log scale", color=INK)
    style_axes(axes)
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_locator(LogLocator(numticks=8))
        axis.set_minor_formatter(NullFormatter())
        axis.set_major_formatter(lambda value, _: format_tick(value, percent=False))
    return render_svg(figure, prefix, label)
