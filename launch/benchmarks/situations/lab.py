"""`streaming` on real processes in the network lab, beside the same run in virtual time."""

import json
import subprocess
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from decentral.experiment.results.comparison import COMPARISON_FILE, SeedResult
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.results.speedups import interpolate_seconds
from decentral.runtime.simulator.tcp_headers import PAYLOAD_SHARE
from launch.benchmarks.situations.cells import OURS, ROOT, SITUATIONS, load_situation, read_cells, select
from launch.benchmarks.situations.runs import format_settings, share_limit

IN_LAB = {"slow_links": "run", "one_slow_link": "mpirun"}
IN_LAB |= dict.fromkeys(["two_sites", "cloud_regions", "unequal_speeds", "skewed_data"], "run")
# Two cores must keep up with the messages of eight hosts, for which virtual time charges no processor. But TCP's timers
# do not slow down, and streams stall if all lines have only 0.24 Mbit/s.
SLOWDOWNS = dict.fromkeys(IN_LAB, 30) | {"slow_links": 15}
SMALL, WIDE = [64, 48], [640, 480]  # the hidden layers of the situations, and in the lab


def confirm(name: str, launcher: str, runs: Path) -> str:
    """Run `streaming` at the first seed in virtual time and in the network lab, where all is slower by one factor.

    The model is wider and the lines are faster by as much: fragments of the small one are shorter than TCP's headers.
    """
    experiment, lr, slowdown = load_situation(name), read_rate(name), SLOWDOWNS[name]
    links = experiment.clock.read_matrices(experiment.nodes, experiment.folder) if experiment.clock else {}
    settings = {"compare": [], "baselines": [], "seeds": [1], "optimizer.lr": lr, "model.hidden": WIDE}
    rates = scale(links["rates"], count_parameters(WIDE) / count_parameters(SMALL))

    def run(folder: Path, launch: list[str], more: dict[str, Any], *flags: str) -> SeedResult:
        command = [sys.executable, "-m", "decentral", "speedup", f"situation_{name}", "--continue", f"--out={folder}"]
        subprocess.run([*launch, *command, *flags, *format_settings(settings | more)], stdout=sys.stderr, check=True)
        return read_comparison(folder / COMPARISON_FILE).methods[0].per_seed[0]

    same_rate = next(other for other in IN_LAB if read_rate(other) == lr)  # at which the limit runs too
    wide = share_limit(runs / f"wide-{same_rate}", runs / f"wide-{name}")
    virtual = run(wide, [], {"clock.rates": rates}, "--simulated")
    lines = {"rates": scale(rates, 1 / slowdown / PAYLOAD_SHARE, "{:.0f}bit")}
    lines |= {"latencies": scale(links["latencies"], 1e3 * slowdown, "{:.3f}ms")} if "latencies" in links else {}
    lab = [sys.executable, str(ROOT / "launch" / "netlab"), launcher, "--hosts=8"]
    lab += [f"--{'rate' if key == 'rates' else 'latency'}={json.dumps(matrix)}" for key, matrix in lines.items()]
    budget_s, steps_s = experiment.budget_s * slowdown, np.atleast_1d(experiment.clock.gradient_s).tolist()
    slower = {"budget_s": budget_s, "evaluate_every_s": budget_s, "least_gradient_s": min(steps_s) * slowdown}
    factors = {node: seconds / min(steps_s) for node, seconds in enumerate(steps_s)}
    slower |= {"stragglers": [{"node": node, "slowdown": factor} for node, factor in factors.items() if factor > 1]}
    slower |= {"limit": False, "transport.timeout_s": 8 * slowdown, "topology": {"name": "auto", **lines}}
    real = run(runs / f"lab-{name}", [*lab, "--"], slower)
    paths = (wide / "limit").rglob(COMPARISON_FILE)
    limits = [read_comparison(path).methods[0].per_seed[0] for path in paths]
    worth_s = interpolate_seconds([(each.seconds, each.final_test_loss) for each in limits], real.final_test_loss)
    cells = [
        f"{virtual.final_test_loss:.3f}, {real.final_test_loss:.3f}",
        f"{virtual.seconds * slowdown:.0f}, {real.seconds:.0f}",
        f"{virtual.efficiency:.2f}, {worth_s * slowdown / real.seconds:.2f}",
    ]
    return f"| {SITUATIONS[name]} | {real.transport} | {' | '.join(cells)} |"


def read_rate(name: str) -> float:
    return select(read_cells(), name)[OURS]["settings"]["lr"]


def scale(matrix: Any, factor: float, form: str | None = None) -> list[list[Any]]:
    return [[value and (form.format(value * factor) if form else value * factor) for value in row] for row in matrix]


def count_parameters(hidden: list[int]) -> int:
    return sum((inputs + 1) * outputs for inputs, outputs in pairwise([14 * 14, *hidden, 10]))
