"""Draws the speed-ups in two panels, so that the effect of the optimizer is not taken for that of the communication."""

from collections.abc import Sequence
from typing import NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from launch.benchmarks.line_speeds import curves
from launch.benchmarks.line_speeds.runs import ROOT

SPEEDUP_TICKS = (0.5, 1, 2, 4, 8)


class Style(NamedTuple):
    color: str
    marker: str
    linewidth: float = 1.2
    linestyle: str = "-"


PANELS = {
    "With DDP's optimizer": {
        curves.TREE_TUNED: Style("tab:red", "o", 2.8),
        curves.TREE_4_BITS: Style("tab:red", "s"),
        curves.POWERSGD_TUNED: Style("tab:green", "^", linestyle="--"),
        curves.DDP_TUNED: Style("tab:gray", "v", linestyle="--"),
    },
    "With other optimizers": {
        curves.TREE_NESTEROV: Style("tab:red", "o", 2.8),
        curves.AUTO: Style("tab:blue", "D", 2.8),
        curves.POWERSGD_NESTEROV: Style("tab:green", "^", linestyle="--"),
        "streaming, asynchronous": Style("tab:orange", "s"),
        "choco": Style("tab:purple", "x"),
        "dsgd": Style("tab:brown", "+"),
        "SPICE": Style("tab:pink", "*"),
    },
}


def draw(ratios: Sequence[float], speedups: dict[str, list[float]]) -> None:
    """Write the picture, given the speed-ups of each curve at these ratios."""
    figure = Figure(figsize=(9, 4.2), layout="constrained")
    for axes, (title, styles) in zip(figure.subplots(1, len(PANELS), sharey=True), PANELS.items(), strict=True):
        for position, (curve, style) in enumerate(styles.items()):
            axes.loglog(ratios, speedups[curve], label=curve, markersize=5, zorder=20 - position, **style._asdict())
        axes.axhline(1, color="black", linewidth=1)
        legend = axes.legend(loc="upper left", alignment="left", fontsize=9, frameon=False)
        legend.set_title(title, {"weight": "bold"})
        _label_axes(axes, ratios)
    figure.supylabel("speed-up over DDP in 16 bits, to the same loss", fontsize=10)
    figure.supxlabel(
        "communication ratio: time to send the float32 model \N{DIVISION SIGN} compute time per step", fontsize=10
    )
    figure.suptitle("bandwidth in Gbit/s, for a billion parameters and steps of 1 s", fontsize=10)
    figure.savefig(ROOT / "docs" / "pictures" / "line-speeds.png", dpi=100, facecolor="white")


def _label_axes(axes: Axes, ratios: Sequence[float]) -> None:
    axes.minorticks_off()
    axes.set_xticks(ratios, [f"{ratio:g}" for ratio in ratios])
    axes.set_yticks(SPEEDUP_TICKS, [f"{tick}x" for tick in SPEEDUP_TICKS])
    bandwidths = axes.secondary_xaxis("top")
    bandwidths.minorticks_off()
    bandwidths.set_xticks(ratios, [f"{32 / ratio:g}" for ratio in ratios])
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
