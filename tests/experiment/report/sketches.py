"""Comparisons with made-up numbers, and readers of their reports."""

import html
import io
import math
import re
from contextlib import redirect_stdout
from dataclasses import dataclass, field
from html.parser import HTMLParser
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from xml.etree import ElementTree

import networkx as nx
import numpy as np
import pytest
from rich.text import Text

from decentral.experiment.report.console import print_captioned
from decentral.experiment.report.headline import build_verdict
from decentral.experiment.report.page import write_report
from decentral.experiment.report.tables import build_rows
from decentral.experiment.report.terminal_table import build_comparison_table
from decentral.experiment.report.verdict import UNTUNED
from decentral.experiment.results.comparison import (
    COMPARISON_FILE,
    Comparison,
    Evaluation,
    MethodResult,
    SeedResult,
    TopologySummary,
)
from decentral.experiment.results.reading import summarize_again
from decentral.experiment.results.speedups import add_speedups, compare_with_best_baseline
from decentral.experiment.results.summary import summarize_method, summarize_run

HOSTILE = "<script>alert(1)</script> $\\frac \x1b[31m"
PARAMETERS = 4810


@dataclass
class Sketch:
    """A synthetic method: it approaches `ceiling` at `rate` per round, with its own costs."""

    name: str
    algorithm: str = "dsgd"
    topology: str | None = None
    rate: float = 0.026
    ceiling: float = 0.97
    round_s: float = 0.01
    vectors: float = 2.0
    distance: float = 0.5
    fails_at: dict[int, int] = field(default_factory=dict)

    def run(self, seed: int, nodes: int, rounds: int, score: str) -> list[Evaluation]:
        noise = np.random.default_rng([seed, len(self.name)])
        rate, round_s = self.rate * noise.uniform(0.85, 1.15), self.round_s * noise.uniform(0.9, 1.1)
        found = []
        for turn in range(0, min(rounds, self.fails_at.get(seed, rounds)) + 1, 10):
            accuracy = self.ceiling - (self.ceiling - 0.1) * math.exp(-rate * turn) + noise.normal(0, 0.004)
            own = [accuracy - self.distance * abs(noise.normal(0, 0.02)) for _ in range(nodes)]
            loss = 2.3 * math.exp(-rate * turn) + 0.05
            sent, distance = int(turn * (4 * PARAMETERS * self.vectors + 128)), self.distance * math.exp(-turn / 250)
            scores = (accuracy, own) if score == "accuracy" else (None, None)
            line = (
                turn,
                round_s * turn,
                loss if turn else None,
                loss,
                *scores,
                [loss] * nodes,
                distance,
                None,
                [sent] * nodes,
            )
            found.append(Evaluation(**dict(zip(Evaluation.model_fields, line, strict=False))))
        return found

    def over_seeds(self, runs: list[SeedResult]) -> MethodResult:
        algorithm = SimpleNamespace(name=self.algorithm, centralized=True, kernel="")
        method = SimpleNamespace(label=self.name, algorithm=algorithm, baseline=self.topology is None)
        return summarize_method(method, runs).model_copy(update={"topology": self.topology})


def of(graph: nx.Graph) -> TopologySummary:
    graph, degree = nx.convert_node_labels_to_integers(graph), max(dict(graph.degree).values())
    edges = [(min(edge), max(edge), 1 / (1 + degree)) for edge in graph.edges]
    weights = [0.2] * len(graph)
    return TopologySummary(nodes=len(graph), edges=edges, self_weights=weights, spectral_gap=0.0507, max_degree=degree)


GRAPHS = {"ring": of(nx.cycle_graph(16)), "torus": of(nx.grid_2d_graph(4, 4, periodic=True))}
GOSSIP = [
    Sketch("dsgd on ring", topology="ring", rate=0.022, ceiling=0.955, round_s=0.009, distance=0.9),
    Sketch("dsgd on torus", topology="torus", rate=0.024, ceiling=0.962, round_s=0.011, vectors=4),
]
ALLREDUCE = Sketch("allreduce", "allreduce", round_s=0.02, vectors=1.875, distance=0)
DDP = Sketch("ddp", "ddp", round_s=0.016, vectors=1.875, distance=0)
EVERY = [*GOSSIP, ALLREDUCE, DDP]


def write_comparison(folder: Path, sketches: list[Sketch] = EVERY, **changes: Any) -> Comparison:
    """Leaves a folder as `decentral speedup` does."""
    plain: dict[str, Any] = {"clock": "wall", "nodes": 16, "rounds": 300, "score": "accuracy", "target": 0.93}
    plain |= {"experiment": "digits-ring", "command": "decentral speedup digits.yaml", "parameters": PARAMETERS}
    plain |= {"versions": {"torch": "2.13.0"}, "topologies": GRAPHS, "seeds": [0, 1, 2]} | changes
    found: dict[str, list[SeedResult]] = {}
    for sketch, seed in product(sketches, plain["seeds"]):
        name = f"{sketches.index(sketch)}-seed{seed}"
        run = sketch.run(seed, plain["nodes"], plain["rounds"], plain["score"])
        (folder / name).mkdir(parents=True)
        (folder / name / "metrics.jsonl").write_text("".join(one.model_dump_json() + "\n" for one in run))
        failure = f"node 3 diverged in round {run[-1].round}: its loss is nan" if seed in sketch.fails_at else None
        found.setdefault(sketch.name, []).append(summarize_run(seed, name, run, plain["target"], failure))
    rivals = found.get("allreduce", []), found.get("ddp", [])
    methods = [sketch.over_seeds(add_speedups(found[sketch.name], *rivals)) for sketch in sketches]
    if plain["clock"] != "none":
        methods = compare_with_best_baseline(methods)
    (folder / COMPARISON_FILE).write_text((comparison := Comparison(**plain, methods=methods)).model_dump_json())
    return comparison


def repeat_seeds(comparison: Comparison) -> Comparison:
    """Return a comparison of one seed as if six seeds had given its results, which saves five runs of each method."""

    def repeat(method: MethodResult) -> MethodResult:
        runs = [method.per_seed[0].model_copy(update={"seed": seed}) for seed in range(6)]
        return method.model_copy(update={"per_seed": runs})

    changes = {"methods": [*map(repeat, comparison.methods)], "seeds": [*range(6)]}
    return summarize_again(comparison.model_copy(update=changes))


def list_caveats(comparison: Comparison) -> list[str]:
    """Return the caveats but that nothing was tuned, which all of these comparisons have."""
    return [caveat.text for caveat in build_verdict(comparison).caveats if caveat.topic != UNTUNED]


class Checker(HTMLParser):
    """Every tag closed in order, ids unique, nothing fetched from anywhere."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.ids: list[str] = []
        self.feed(page)
        assert not self.open
        assert len(self.ids) == len(set(self.ids))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.ids += [value or "" for key, value in attrs if key == "id"]
        assert not [key for key, value in attrs if key == "src" or (key == "href" and (value or "")[:1] != "#")]
        if tag != "meta":
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


def checked(folder: Path, comparison: Comparison) -> str:
    page = write_report(folder).read_text(encoding="utf-8")
    Checker(page)
    assert not re.search(r"https?:(?!//www.w3.org/2000/svg\")|@import|url\((?!#)|<script|<link", page)
    for drawing in re.findall(r"<svg.*?</svg>", page, re.DOTALL):
        root = ElementTree.fromstring(drawing)
        assert (root.get("role"), bool(root.get("aria-label"))) == ("img", True)
    for row in build_rows(comparison):
        assert html.escape(row.name) in page
        assert all(f">{text}<" in page for cell in row.cells for text in (cell.text, cell.spread) if text)
    return page


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def printed(comparison: Comparison, width: int) -> str:
    """What a terminal shows, without colors."""
    with redirect_stdout(Terminal()) as shown, pytest.MonkeyPatch.context() as patch:
        patch.setenv("COLUMNS", str(width))
        patch.setenv("TERM", "xterm")
        print_captioned(build_comparison_table(comparison))
    return Text.from_ansi(shown.getvalue()).plain
