"""Comparisons with random results, and a reader that finds every place where one of their reports names a winner."""

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from decentral.experiment.report.columns import select_columns
from decentral.experiment.report.headline import build_verdict
from decentral.experiment.report.joint_report import JointReport
from decentral.experiment.report.standings import find_best
from decentral.experiment.results.comparison import Comparison, MethodResult, SeedResult
from decentral.experiment.results.pooling import Point
from decentral.experiment.results.reading import summarize_again

Noise = Callable[[np.random.Generator, tuple[int, int]], NDArray[np.float64]]
NOISES: dict[str, Noise] = {
    "log-normal": lambda random, shape: random.lognormal(0, 0.2, shape),
    "heavy tails": lambda random, shape: np.exp(np.clip(0.05 * random.standard_cauchy(shape), -20, 20)),
    "ties": lambda random, shape: random.choice([1.0, 1.5], shape),
    "misses": lambda random, shape: np.where(random.random(shape) < 0.4, np.inf, random.lognormal(0, 0.2, shape)),
    "hard seeds": lambda random, shape: random.lognormal(0, 0.2, shape) * random.lognormal(0, 1, shape[1]),
}
"""Factors on the costs of `(methods, seeds)`; an infinite cost is a missed target."""
CLAIM = re.compile(r"Best |Fastest|as fast as|beats|is slower|is behind|is ahead|flattest|the most|the least")
_EMPTY_RUN = SeedResult.model_validate(
    {name: None for name, field in SeedResult.model_fields.items() if field.is_required()} | {"seed": 0, "folder": ""}
)


def draw_comparison(
    random: np.random.Generator, levels: Sequence[float], baselines: int, seeds: int, noise: str, **changes: Any
) -> Comparison:
    """Return a comparison whose costs are `levels` times noise; each column has its own. Baselines come last."""
    shape = len(levels), seeds
    times, rounds, sizes, errors = (np.array(levels)[:, None] * NOISES[noise](random, shape) for _ in range(4))
    has_target = changes.get("target", 0.9) is not None

    def build_run(row: int, seed: int) -> SeedResult:
        values = {"seed": seed, "final_accuracy": 1 / (1 + errors[row, seed].item())}
        if has_target and np.isfinite(times[row, seed]):
            values["seconds_to_target"] = times[row, seed].item()
            values["rounds_to_target"] = int(100 * min(rounds[row, seed], 99)) + 1
            values["bytes_to_target"] = 1000 * min(sizes[row, seed].item(), 99)
        return _EMPTY_RUN.model_copy(update=values)

    first_baseline = len(levels) - baselines
    methods = [
        MethodResult.model_construct(
            name=f"m{row}",
            algorithm="ddp" if row == first_baseline else "dsgd",
            topology=None,
            baseline=row >= first_baseline,
            per_seed=[build_run(row, seed) for seed in range(seeds)],
        )
        for row in range(len(levels))
    ]
    settings = {"experiment": "e", "command": "", "clock": "virtual", "nodes": 4, "rounds": 100, "target": 0.9}
    settings |= {"score": "accuracy", "seeds": [*range(seeds)], "parameters": 1, "versions": {}, "topologies": {}}
    return summarize_again(Comparison.model_construct(**settings | changes, methods=methods))


def names_winner(comparison: Comparison) -> bool:
    """Whether the verdict, a marked cell or a `finding` of the JSON document says that one method is better."""
    speedups = [each for method in comparison.methods for each in (method.speedup, method.over_ddp) if each]
    return (
        CLAIM.search(build_verdict(comparison).answer) is not None
        or any(speedup.finding != "no difference shown" for speedup in speedups)
        or any(find_best(comparison, select_columns(comparison)))
    )


def join_cells(cells: Sequence[Comparison]) -> JointReport:
    """Return the report of a sweep over `cell`."""
    points = [Point(f"cell={index}", {"cell": index}, cell, {}) for index, cell in enumerate(cells)]
    return JointReport(Path(), points, {}, "sweep")


def sweep_names_winner(report: JointReport) -> bool:
    """Whether the verdict of a sweep, or that of one of its cells, says that one method is better."""
    answers = [report.verdict.answer, *(lines[0] for lines in report.describe_points().values())]
    return any(map(CLAIM.search, answers))
