"""The README's table and picture."""

from statistics import median

from decentral.experiment.results.paired_ratio import compare_pairs
from decentral.topology.drawing.picture import Picture
from tests.situations_study.cells import OURS, ROOT, SITUATIONS, Cell, select

METHODS = {  # title, color and marker
    OURS: ("`streaming`, auto", "#d6452f", "D"),
    "pairs": ("pairs", "#e59a2b", "o"),
    "Streaming DiLoCo": ("Streaming DiLoCo", "#3b82d6", "s"),
    "two levels": ("two levels", "#2f9e77", "^"),
    "slow nodes left out": ("slow nodes left out", "#8a5fc2", "v"),
    "SparseLoCo": ("SparseLoCo", "#1f8fa8", "h"),
    "DiLoCo": ("DiLoCo", "#55606e", "P"),
    "local SGD": ("local SGD", "#7c8694", "X"),
    "FedBuff": ("FedBuff", "#a87a58", "*"),
    "PowerSGD": ("PowerSGD", "#7a7a2e", "x"),
    "DDP": ("DDP", "#111111", "|"),
}
OUTCOMES = {"faster": "win", "slower": "**loss**", "no difference shown": "tie"}


def build_table(cells: list[Cell]) -> list[str]:
    """Return the lines of the README's table."""
    titles = ["situation", *(title for title, *_ in METHODS.values()), "auto over the best rival"]
    lines = [f"| {' | '.join(titles)} |", "|---" * len(titles) + "|"]
    for situation, title in SITUATIONS.items():
        if not (row := select(cells, situation)):
            continue
        medians, ours = {name: median(cell["efficiency"]) for name, cell in row.items()}, row[OURS]
        best = max((name for name in row if row[name]["rival"]), key=medians.__getitem__)
        ratio = compare_pairs(row[best]["efficiency"], ours["efficiency"])
        texts = {name: f"{value:.2f}" for name, value in medians.items()} | {best: f"**{medians[best]:.2f}**"}
        texts[OURS] += "\N{DAGGER}" * (ours["groups"] == 1)
        outcome = f"{ratio.median:.2f} ({ratio.low:.2f}\N{EN DASH}{ratio.high:.2f}), {OUTCOMES[ratio.finding]}"
        lines.append(f"| {' | '.join([title, *(texts.get(name, '') for name in METHODS), outcome])} |")
    return lines


def draw(cells: list[Cell]) -> None:
    """Draw each cell's median and interval, which for six seeds is their range."""
    situations = [name for name in SITUATIONS if select(cells, name)]
    figure = Picture(figsize=(8, 1.2 + 0.42 * len(situations)), layout="constrained")
    axes = figure.add_subplot(xlabel="efficiency: 1 is all-reduce over a free network")
    for place, (method, (title, color, marker)) in enumerate(METHODS.items()):
        own = {situations.index(cell["situation"]): cell["efficiency"] for cell in cells if cell["method"] == method}
        heights = [row - 0.3 + 0.15 * min(place, 4) for row in own]
        axes.hlines(heights, [*map(min, own.values())], [*map(max, own.values())], color, linewidth=0.8)
        axes.plot(
            [*map(median, own.values())], heights, marker, color=color, markersize=4.5, label=title.replace("`", "")
        )
    for row in range(0, len(situations), 2):
        axes.axhspan(row - 0.5, row + 0.5, color="#f1f3f5", zorder=0)
    axes.set_yticks(range(len(situations)), [SITUATIONS[name] for name in situations])
    axes.set(xlim=(0, None), ylim=(len(situations) - 0.5, -0.5))
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside upper center", ncols=5, frameon=False, fontsize=9)
    figure.savefig(ROOT / "docs" / "situations.png", dpi=110, facecolor="white")
