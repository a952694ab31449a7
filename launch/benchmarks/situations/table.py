"""The table and the plot of the situations, for their page of results.

The baselines of the table are:

- Streaming DiLoCo: our variant, built on our streams, with one group, nodes at their own speeds, and tuned bits.
- SparseLoCo: an all-gather of the signs of the largest 2.5 % of the changes (0.5 % on 64 nodes), each averaged over its
  senders. The paper's 1.6 % in 2 bits does far worse in such short runs.
- DiLoCo and local SGD: a periodic all-reduce in bf16.
- FedBuff: bf16 messages, and a parameter server that does not train.
- PowerSGD: bf16 factors, with tuned rank and gradient accumulation.
- `tree-allreduce`: on all links, with tuned bits and gradient accumulation.
- One node: the first node with all samples. It is among the fastest, and never fails.
- DDP: bf16 gradients, with or without tuned accumulation.
- Fast nodes only, stored as `slow nodes left out`: `streaming` on the fast nodes, or on one site.
"""

from statistics import median

from decentral.experiment.results.paired_ratio import PairedRatio, compare_pairs
from decentral.topology.drawing.picture import Picture
from launch.benchmarks.situations.cells import OURS, ROOT, SITUATIONS, Cell, select

METHODS = {  # title, color and marker
    OURS: ("`streaming`", "#d6452f", "D"),
    "pairs": ("pairs", "#e59a2b", "o"),
    "Streaming DiLoCo": ("Streaming DiLoCo", "#3b82d6", "s"),
    "two levels": ("two levels", "#2f9e77", "^"),
    "slow nodes left out": ("fast nodes only", "#8a5fc2", "v"),
    "SparseLoCo": ("SparseLoCo", "#1f8fa8", "h"),
    "DiLoCo": ("DiLoCo", "#55606e", "P"),
    "local SGD": ("local SGD", "#7c8694", "X"),
    "FedBuff": ("FedBuff", "#a87a58", "*"),
    "PowerSGD": ("PowerSGD", "#7a7a2e", "x"),
    "tree-allreduce": ("`tree-allreduce`", "#1b6b2f", ">"),
    "one node": ("one node", "#b0479a", "<"),
    "DDP, accumulating": ("DDP, accumulating", "#111111", "+"),
    "DDP": ("DDP", "#111111", "|"),
}
OUTCOMES = {"faster": "win", "slower": "**loss**", "no difference shown": "tie"}


def build_table(cells: list[Cell]) -> list[str]:
    """Return the lines of the table of all methods, in which our own groups by hand count as rivals."""
    titles = ["situation", *(title for title, *_ in METHODS.values()), "`streaming` \N{DIVISION SIGN} best baseline"]
    rows = []
    for situation, title in SITUATIONS.items():
        if row := select(cells, situation):
            best = _find_best([cell for cell in row.values() if cell["rival"]])
            texts = {name: _format_efficiency(cell) for name, cell in row.items()}
            texts[best["method"]] = f"**{texts[best['method']]}**"
            texts[OURS] += "\N{DAGGER}" * (row[OURS]["groups"] == 1)
            rows.append([title, *(texts.get(name, "") for name in METHODS), _describe(row[OURS], best)])
    return _format_table(titles, rows)


def _find_best(cells: list[Cell]) -> Cell:
    return max(cells, key=lambda cell: median(cell["efficiency"]))


def _compare(ours: Cell, rival: Cell) -> PairedRatio:
    return compare_pairs(rival["efficiency"], ours["efficiency"])


def _describe(ours: Cell, rival: Cell) -> str:
    ratio = _compare(ours, rival)
    return f"{ratio.median:.2f}x ({ratio.low:.2f}\N{EN DASH}{ratio.high:.2f}), {OUTCOMES[ratio.finding]}"


def _format_efficiency(cell: Cell) -> str:
    return f"{median(cell['efficiency']):.2f}"


def _format_table(titles: list[str], rows: list[list[str]]) -> list[str]:
    title_line, *lines = (f"| {' | '.join(texts)} |" for texts in (titles, *rows))
    return [title_line, "|---" * len(titles) + "|", *lines]


def draw(cells: list[Cell]) -> None:
    """Draw each cell's median and interval, which for six seeds is their range."""
    situations = [name for name in SITUATIONS if select(cells, name)]
    figure = Picture(figsize=(8, 1.2 + 0.75 * len(situations)), layout="constrained")
    axes = figure.add_subplot(xlabel="efficiency: speed-up over ideal all-reduce")
    for place, (method, (title, color, marker)) in enumerate(METHODS.items()):
        own = {situations.index(cell["situation"]): cell["efficiency"] for cell in cells if cell["method"] == method}
        heights = [row - 0.4 + 0.8 * place / (len(METHODS) - 1) for row in own]
        axes.hlines(heights, [*map(min, own.values())], [*map(max, own.values())], color, linewidth=0.8)
        axes.plot(
            [*map(median, own.values())], heights, marker, color=color, markersize=4.5, label=title.replace("`", "")
        )
    for row in range(0, len(situations), 2):
        axes.axhspan(row - 0.5, row + 0.5, color="#f1f3f5", zorder=0)
    axes.set_yticks(range(len(situations)), [SITUATIONS[name] for name in situations])
    axes.set(xlim=(0, None), ylim=(len(situations) - 0.5, -0.5))
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside upper center", ncols=5, frameon=False, fontsize=9, columnspacing=1.2)
    figure.savefig(ROOT / "docs" / "pictures" / "situations.png", dpi=110, facecolor="white")
