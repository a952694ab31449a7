"""Draws the manual's plots and diagrams: `python -m docs.generators.pictures [NAME ...]`, by default all.

`report` needs Chromium, and `paper-tokens-whole` needs a finished run and is drawn only if named.
"""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import networkx as nx
import numpy as np
from matplotlib.figure import Figure
from PIL import Image

import decentral
from decentral.experiment.report.joint_report import read_joint_report
from decentral.experiment.report.saturation_figure import draw_saturations
from decentral.topology.drawing.layout import compute_layout
from launch.benchmarks.fine_tuning_summaries import find_best, read_summaries

ROOT = Path(__file__).parents[2]
BLUE, ORANGE, GRAY, RED = "#3b82d6", "#e59a2b", "#55606e", "#d6452f"
GRAPHS = "ring torus hypercube exponential complete star tree two_cliques caveman small_world racks random_regular"


def save(figure: Figure, path: Path) -> None:
    figure.savefig(path, dpi=110, facecolor="white")


def draw_graphs(path: Path, _: Path) -> None:
    figure = Figure(figsize=(8, 3.1), layout="constrained")
    for axes, name in zip(figure.subplots(2, 6).flat, GRAPHS.split(), strict=True):
        graph = nx.from_numpy_array(np.triu(decentral.Graph(name, nodes=16).matrix(), 1))
        layout = compute_layout(graph)
        for edge in graph.edges:
            axes.plot(*layout.curve(*edge, 12).T, color=GRAY, linewidth=0.5)
        axes.plot(*layout.points.T, "o", color=BLUE, markersize=4)
        axes.set_title(name, fontsize=9)
        axes.set(xlim=(-1.1, 1.1), ylim=(1.1, -1.1), aspect=1)
        axes.axis("off")
    save(figure, path)


def draw_timeline(path: Path, scratch: Path) -> None:
    """From the event logs of two simulated nodes, over whose link a model takes eight steps."""
    experiment = {"nodes": 2, "rounds": 60, "data": "digits", "model": "mlp", "topology": "ring"}
    experiment |= {"clock": {"gradient_s": 0.01, "rate_bit_s": 1e6, "latency_s": 0.001, "log": True}}
    methods = {
        "blocking: compute and communication alternate": {"name": "dsgd", "every": 4, "compression": "bf16"},
        "streaming: compute and communication overlap": "streaming",
    }
    figure = Figure(figsize=(8, 2.3), layout="constrained")
    for axes, (title, method) in zip(figure.subplots(2, sharex=True), methods.items(), strict=True):
        run = decentral.simulate(experiment, algorithm=method, out=scratch / title.partition(":")[0])
        free_s = 0.0
        for event in map(json.loads, (run.folder / "events.jsonl").read_text().splitlines()):
            if event["event"] == "gradient" and event["node"] == 0:
                axes.barh("steps", event["until_s"] - event["from_s"], 0.7, event["from_s"], color=BLUE, ec="white")
            elif event["event"] == "message" and event["from"] == 0:
                start_s, free_s = max(event["at_s"], free_s), event["free_s"]
                if free_s - start_s > 1e-3:  # shorter ones would only draw over the others
                    axes.barh("messages", free_s - start_s, 0.7, start_s, color=ORANGE, ec="white")
        axes.set_title(title, loc="left", fontsize=10)
        axes.set(xlim=(0, 0.48), ylim=(1.5, -0.5), xticks=[])
        axes.tick_params(length=0)
        axes.spines[:].set_visible(False)
    axes.set_xlabel("time \N{RIGHTWARDS ARROW}", loc="right")
    save(figure, path)


def draw_fine_tuning(path: Path, _: Path) -> None:
    """Draw each program's best run of `launch.benchmarks.fine_tuning`."""
    runs = read_summaries(ROOT / "docs" / "results" / "fine-tuning.json")
    lines = [
        ("DDP", "DDP", "#111111"),
        ("alone", "one host alone", GRAY),
        ("torchft", "torchft", BLUE),
        ("decentral", "decentral", RED),
    ]
    figure = Figure(figsize=(8, 3), layout="constrained")
    axes = figure.add_subplot(xlabel="minutes", ylabel="held-out loss")
    for program, title, color in lines:
        best = find_best(run for run in runs if run.program == program and not run.is_killed)
        minutes = np.divide(best.seconds, 60)
        label = f"{title}: {best.losses[-1]:.2f}"
        axes.plot(minutes[1:], best.losses[1:], "o-", color=color, markersize=3, label=label)
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside right center", frameon=False, fontsize=9)
    save(figure, path)


def draw_step(path: Path, _: Path) -> None:
    boxes: dict[str, Any] = {
        "watcher": (0, 1, "Watcher", "your loop:\noptimizer.step()"),
        "experiment": (0, 0, "HostedRank", "the loop of\nan experiment"),
        "replica": (1, 0.5, "Replica", "one model\non one rank"),
        "node": (2, 0.5, "Node", "update rule and\ngossip operator"),
        "driver": (3, 0.5, "RankDriver", "exchanges with\nthe neighbors"),
        "links": (4, 0.5, "links", "shared memory, TCP,\ngloo, MPI, NCCL"),
    }
    arrows = [("watcher", "replica", "step"), ("experiment", "replica", ""), ("replica", "node", "gradient")]
    arrows += [("node", "driver", "Mix"), ("driver", "links", "model")]
    figure = Figure(figsize=(8.6, 2), layout="constrained")
    axes = figure.add_subplot(xlim=(-0.42, 4.45), ylim=(-0.5, 1.5))
    style = {"ha": "center", "va": "center", "fontsize": 8}
    for x, y, title, text in boxes.values():
        axes.bar(x, 0.85, 0.76, y - 0.425, color="#e8f0fb", ec=BLUE)
        axes.text(x, y + 0.24, title, weight="bold", **style)
        axes.text(x, y - 0.13, text, **style)
    for start, end, label in arrows:
        (x, y), (other_x, other_y) = boxes[start][:2], boxes[end][:2]
        axes.annotate("", (other_x - 0.38, other_y), (x + 0.38, y), arrowprops={"arrowstyle": "->", "color": GRAY})
        axes.text(x + 0.5 + 0.14 * (y == 1), 1.08, label, color=GRAY, **style)
    axes.axis("off")
    save(figure, path)


def draw_sequence(path: Path, lanes: list[str], events: list[tuple[int, int, int, str]]) -> None:
    """Draw lanes from left to right; an event has a column, the lanes in which it begins and ends, and a label."""
    columns = 1 + max(column for column, *_ in events)
    figure = Figure(figsize=(8.6, 0.52 * len(lanes)), layout="constrained")
    axes = figure.add_subplot(xlim=(-0.4, columns), ylim=(len(lanes) - 0.5, -0.5), xticks=[])
    axes.set_yticks(range(len(lanes)), lanes, fontsize=8, weight="bold")
    axes.tick_params(length=0)
    axes.spines[:].set_visible(False)
    axes.hlines(range(len(lanes)), -0.4, columns, color="#d5e3f6", linewidth=4)
    for column, start, end, label in events:
        axes.plot(column, start, "o", color=BLUE, markersize=5)
        if start != end:
            axes.annotate("", (column, end), (column, start), arrowprops={"arrowstyle": "->", "color": GRAY})
        axes.text(column + 0.06, max(start, end) - 0.1, label, fontsize=8, va="bottom", linespacing=1)
    save(figure, path)


def draw_fragment(path: Path, _: Path) -> None:
    lanes = ["owner's model", "owner's shadow", "member's shadow", "member's model"]
    events = [
        (0, 0, 1, "1, 2  snapshot"),
        (0, 3, 2, "1, 2  snapshot"),
        (1, 1, 2, "3, 4  request"),
        (2, 2, 1, "5  offer"),
        (3, 1, 2, "6  mean"),
        (4, 2, 2, "7  pending"),
        (5, 1, 0, "8  change"),
        (5, 2, 3, "8  change"),
    ]
    draw_sequence(path, lanes, events)


def draw_death(path: Path, _: Path) -> None:
    lanes = ["other nodes", "neighbor", "node 2", "its supervisor"]
    events = [
        (0, 2, 1, "1  link breaks"),
        (1, 1, 0, "2  eviction"),
        (2, 1, 1, "3, 4  continues"),
        (3, 3, 2, "5  restart"),
        (4, 1, 2, "6  state"),
        (5, 1, 2, "7  readmission"),
        (6, 2, 1, "8  rejoins"),
    ]
    draw_sequence(path, lanes, events)


def photograph_report(path: Path, scratch: Path) -> None:
    decentral.speedup("quickstart", out=scratch / "run")
    options = ["--headless", "--hide-scrollbars", "--window-size=1100,1100", f"--screenshot={path}"]
    options += ["--disable-background-networking", *["--no-sandbox"] * (os.geteuid() == 0)]
    subprocess.run(["chromium", *options, (scratch / "run" / "report.html").as_uri()], check=True, capture_output=True)


def draw_scaling(path: Path, scratch: Path) -> None:
    swept = decentral.sweep("scaling", {"scaling": ["weak"]}, simulated=True, out=scratch / "run")
    save(swept.plot("scaling_of_throughput", "nodes"), path)


def draw_paper(name: str, y: str, x: str, path: Path, scratch: Path) -> None:
    """Run the small form of a paper's experiment, and draw a result against a swept key or a curve against another."""
    run = decentral.sweep if decentral.load(name).experiment.sweep else decentral.speedup
    save(run(name, simulated=True, out=scratch / "run").plot(y, x), path)


def draw_saturation(path: Path, scratch: Path) -> None:
    swept = decentral.sweep("paper_saturation", simulated=True, tune=True, out=scratch / "run")
    save(draw_saturations(read_joint_report([swept.folder]).saturations), path)


def draw_whole_tokens(path: Path, _: Path) -> None:
    """From the run in `runs/tokens`, whose command is in `docs/results/reproduced.md`."""
    save(decentral.ComparisonResult(ROOT / "runs" / "tokens").plot("distance_to_optimum", "steps"), path)


PICTURES: dict[str, Callable[[Path, Path], None]] = {
    "graphs": draw_graphs,
    "timeline": draw_timeline,
    "fine-tuning": draw_fine_tuning,
    "step": draw_step,
    "fragment": draw_fragment,
    "death": draw_death,
    "report": photograph_report,
    "scaling": draw_scaling,
    "paper-graphs": partial(draw_paper, "paper_graphs_small", "final_objective", "optimizer.lr"),
    "paper-choco": partial(draw_paper, "paper_choco_small", "suboptimality", "bytes_per_node"),
    "paper-momentum": partial(draw_paper, "paper_momentum_small", "worst_node_accuracy", "partition.alpha"),
    "paper-tokens": partial(draw_paper, "paper_tokens_small", "distance_to_optimum", "steps"),
    "paper-tokens-whole": draw_whole_tokens,
    "paper-saturation": draw_saturation,
    "paper-delay": partial(draw_paper, "paper_delay_small", "speedup_vs_best", "stragglers.0.slowdown"),
}

if __name__ == "__main__":
    for name in sys.argv[1:] or PICTURES.keys() - {"paper-tokens-whole"}:
        picture = ROOT / "docs" / "pictures" / f"{name}.png"
        with TemporaryDirectory() as folder:
            PICTURES[name](picture, Path(folder))
        Image.open(picture).convert("RGB").quantize(256, Image.Quantize.MAXCOVERAGE).save(picture, optimize=True)
