"""Every situation against every method, in virtual time: `python -m tests.situations_study --help`.

Each shipped file `situation_*` is compared with tuning; a run that has finished in an earlier call is not repeated.
Results go to docs/situations.json, from which the picture and the table are made.
"""

# ruff: noqa: T201

import json
import shutil
import subprocess
import sys
from argparse import ArgumentParser
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from decentral.config.loading import load_experiment
from decentral.experiment.results.comparison import COMPARISON_FILE, Comparison, MethodResult, SeedResult
from decentral.experiment.results.paired_ratio import compare_pairs
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.results.speedups import interpolate_seconds
from decentral.experiment.simulator_setup import read_link_matrices
from decentral.runtime.emulation.paced_links import PAYLOAD_SHARE
from decentral.topology.drawing.picture import Picture

DOCS = Path(__file__).parents[1] / "docs"
RESULTS = DOCS / "situations.json"
SITUATIONS = {
    "fast_links": "fast links",
    "slow_links": "slow links",
    "one_slow_link": "one slow link",
    "two_sites": "two sites",
    "cloud_regions": "cloud regions",
    "unequal_speeds": "unequal speeds",
    "skewed_data": "skewed data",
    "come_and_go": "come and go",
    "64_nodes": "64 nodes",
    "slow_links_text": "text, slow links",
    "one_slow_link_text": "text, one slow link",
    "two_sites_text": "text, two sites",
}
METHODS = {  # title, color and marker
    "streaming auto": ("`streaming`, auto", "#d6452f", "D"),
    "pairs": ("pairs", "#e59a2b", "o"),
    "Streaming DiLoCo": ("Streaming DiLoCo", "#3b82d6", "s"),
    "two levels": ("two levels", "#2f9e77", "^"),
    "slow nodes left out": ("slow nodes left out", "#8a5fc2", "v"),
    "DiLoCo": ("DiLoCo", "#55606e", "P"),
    "local SGD": ("local SGD", "#7c8694", "X"),
    "FedBuff": ("FedBuff", "#a87a58", "*"),
    "DDP": ("DDP", "#111111", "|"),
}
OUTCOMES = {"faster": "win", "slower": "**loss**", "no difference shown": "tie"}
IN_LAB = dict.fromkeys(["slow_links", "two_sites", "cloud_regions", "unequal_speeds", "skewed_data"], "run")
IN_LAB |= {"one_slow_link": "mpirun"}
SLOWER = 15
SMALL, WIDE = [64, 48], [640, 480]  # the hidden layers of the situations, and in the lab
Cell = dict[str, Any]


def share_limit(same_task: Path, out: Path) -> Path:
    """Begin the folder `out` with the limit of another situation, which holds if the task is the same."""
    out.mkdir(parents=True, exist_ok=True)
    (out / "started.json").write_text("{}")
    if (same_task / "report.html").exists() and not (out / "limit").exists():
        shutil.copytree(same_task / "limit", out / "limit")
    return out


def compare(name: str, runs: Path) -> Comparison:
    """Make what is missing of a situation."""
    out = share_limit(runs / ("slow_links_text" if name.endswith("text") else "slow_links"), runs / name)
    command = ["speedup", f"situation_{name}", "--simulated", "--tune", "--resume", str(out)]
    with (runs / f"{name}.log").open("a") as log:
        subprocess.run([sys.executable, "-m", "decentral", *command], stdout=log, stderr=log, check=True)
    return read_comparison(out / COMPARISON_FILE)


def summarize(method: MethodResult, comparison: Comparison) -> dict[str, Any]:
    """Return what is kept of a cell."""
    assert method.tuning is not None
    plan = comparison.topologies[method.topology].plan if method.topology else None
    return {
        "rival": method.baseline,
        "settings": {"lr": method.tuning.lr, **method.tuning.options},
        "trials": len(method.tuning.candidates),
        "groups": plan and len(plan.groups),
        "loss": [round(run.final_test_loss or 0.0, 4) for run in method.per_seed],
        "efficiency": [round(run.efficiency or 0.0, 4) for run in method.per_seed],
    }


def keep(name: str, comparison: Comparison) -> None:
    """Add a situation to the results, with a line for each cell."""
    kept = json.loads(RESULTS.read_text()) if RESULTS.exists() else []
    cells = [cell for cell in kept if cell["situation"] != name]
    cells += [{"situation": name, "method": each.name, **summarize(each, comparison)} for each in comparison.methods]
    cells.sort(key=lambda cell: [*SITUATIONS].index(cell["situation"]))
    RESULTS.write_text("[\n" + ",\n".join(map(json.dumps, cells)) + "\n]\n")


def confirm(name: str, launcher: str, runs: Path) -> str:
    """Run `streaming` at the first seed in virtual time and in the network lab, where all is slower by one factor.

    The model is wider and the lines are faster by as much: fragments of the small one are shorter than TCP's headers.
    """
    experiment, lr = load_experiment(Path(f"situation_{name}")).experiment, read_kept_rate(name)
    links = read_link_matrices(experiment.clock, experiment.nodes, experiment.folder)
    settings = {"compare": [], "baselines": [], "seeds": [1], "optimizer.lr": lr, "model.hidden": WIDE}
    rates = scale(links["rates"], count_parameters(WIDE) / count_parameters(SMALL))

    def run(folder: Path, launch: list[str], more: dict[str, Any], *flags: str) -> SeedResult:
        options = [f"--set={key}={json.dumps(value)}" for key, value in (settings | more).items()]
        command = [sys.executable, "-m", "decentral", "speedup", f"situation_{name}", "--continue", f"--out={folder}"]
        subprocess.run([*launch, *command, *flags, *options], stdout=sys.stderr, check=True)
        return read_comparison(folder / COMPARISON_FILE).methods[0].per_seed[0]

    wide = share_limit(runs / "wide-slow_links", runs / f"wide-{name}")
    virtual = run(wide, [], {"clock.rates": rates}, "--simulated")
    lines = {"rates": scale(rates, 1 / SLOWER / PAYLOAD_SHARE, "{:.0f}bit")}
    lines |= {"latencies": scale(links["latencies"], 1e3 * SLOWER, "{:.3f}ms")} if "latencies" in links else {}
    lab = [sys.executable, str(DOCS.parent / "launch" / "netlab"), launcher, "--hosts=8"]
    lab += [f"--{'rate' if key == 'rates' else 'latency'}={json.dumps(matrix)}" for key, matrix in lines.items()]
    budget_s, steps_s = experiment.budget_s * SLOWER, np.atleast_1d(experiment.clock.gradient_s).tolist()
    slower = {"budget_s": budget_s, "evaluate_every_s": budget_s, "least_gradient_s": min(steps_s) * SLOWER}
    factors = {node: seconds / min(steps_s) for node, seconds in enumerate(steps_s)}
    slower |= {"stragglers": [{"node": node, "slowdown": factor} for node, factor in factors.items() if factor > 1]}
    slower |= {"limit": False, "transport.timeout_s": 120, "topology": {"name": "auto", **lines}}
    real = run(runs / f"lab-{name}", [*lab, "--"], slower)
    paths = (wide / "limit").rglob(COMPARISON_FILE)
    limits = [read_comparison(path).methods[0].per_seed[0] for path in paths]
    worth_s = interpolate_seconds([(each.seconds, each.final_test_loss) for each in limits], real.final_test_loss)
    cells = [
        f"{virtual.final_test_loss:.3f}, {real.final_test_loss:.3f}",
        f"{virtual.seconds * SLOWER:.0f}, {real.seconds:.0f}",
        f"{virtual.efficiency:.2f}, {worth_s * SLOWER / real.seconds:.2f}",
    ]
    return f"| {SITUATIONS[name]} | {real.transport} | {' | '.join(cells)} |"


def scale(matrix: Any, factor: float, form: str | None = None) -> list[list[Any]]:
    return [[value and (form.format(value * factor) if form else value * factor) for value in row] for row in matrix]


def count_parameters(hidden: list[int]) -> int:
    return sum((inputs + 1) * outputs for inputs, outputs in pairwise([14 * 14, *hidden, 10]))


def read_kept_rate(name: str) -> float:
    return select(json.loads(RESULTS.read_text()), name)["streaming auto"]["settings"]["lr"]


def select(cells: list[Cell], situation: str) -> dict[str, Cell]:
    return {cell["method"]: cell for cell in cells if cell["situation"] == situation}


def build_table(cells: list[Cell]) -> list[str]:
    """Return the lines of the README's table."""
    titles = ["situation", *(title for title, *_ in METHODS.values()), "auto over the best rival"]
    lines = [f"| {' | '.join(titles)} |", "|---" * len(titles) + "|"]
    for situation, title in SITUATIONS.items():
        if not (row := select(cells, situation)):
            continue
        medians, ours = {name: median(cell["efficiency"]) for name, cell in row.items()}, row["streaming auto"]
        best = max((name for name in row if row[name]["rival"]), key=medians.__getitem__)
        ratio = compare_pairs(row[best]["efficiency"], ours["efficiency"])
        texts = {name: f"{value:.2f}" for name, value in medians.items()} | {best: f"**{medians[best]:.2f}**"}
        texts["streaming auto"] += "\N{DAGGER}" * (ours["groups"] == 1)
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
    figure.savefig(DOCS / "situations.png", dpi=110, facecolor="white")


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--situations", nargs="*", choices=list(SITUATIONS), default=list(SITUATIONS))
    parser.add_argument("--runs", type=Path, default=Path("runs/situations"), help="a run folder for each")
    parser.add_argument("--jobs", type=int, default=2, help="situations at a time")
    parser.add_argument("--lab", action="store_true", help="instead, repeat six of them on real processes (root)")
    asked = parser.parse_args()
    if asked.lab:
        for name in (name for name in asked.situations if name in IN_LAB):
            print(confirm(name, IN_LAB[name], asked.runs), flush=True)
        return
    with ThreadPoolExecutor(asked.jobs) as pool:
        compared = pool.map(partial(compare, runs=asked.runs), asked.situations)
        for name, found in zip(asked.situations, compared, strict=True):
            keep(name, found)
    cells = json.loads(RESULTS.read_text())
    draw(cells)
    print("\n".join(build_table(cells)))


if __name__ == "__main__":
    main()
