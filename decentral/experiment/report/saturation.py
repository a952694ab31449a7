"""Finds where the speed-up of a sweep saturates, as the batch size or the delay of gradients grows.

A run with n nodes, batches of b samples and gradients that are tau steps late stands for P = n b (tau + 1) samples that
are computed in parallel. If it reaches the target after T steps, it takes the time of T / (tau + 1) gradients. Its
speed-up is over the smallest run that reaches the target, and is ideal if it grows as P does. The *critical size* is
the P at which it has fallen to half of the ideal. Stich, Mohtashami and Jaggi 2021 (arXiv:2103.02351) explain both
critical sizes by one parameter of the data, the noise M of `scoring/gradient_noise.py`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import log
from typing import Any

from decentral.experiment.report.estimates import Estimate, estimate_speedup
from decentral.experiment.report.grids import INTERVALS, MISSING, Grid, format_estimate, format_values
from decentral.experiment.report.quantities import in_times
from decentral.experiment.report.tables import Cell
from decentral.experiment.results.pooling import Point
from decentral.experiment.sweep.parallelism import (
    Parallelism,
    find_parallel_keys,
    is_comparable,
    name_curves,
    read_parallelism,
)

CRITICAL_EFFICIENCY = 0.5
"""The fraction of the ideal speed-up at which it counts as saturated."""


@dataclass(frozen=True)
class Curve:
    """Speed-ups by the number of samples in parallel, in ascending order; `cause` says what makes that number grow."""

    cause: str
    speedups: Mapping[int, Estimate]

    @property
    def critical_size(self) -> float | None:
        """The samples in parallel at which the speed-up is half of the ideal; None if no two runs enclose them."""
        least = min(self.speedups)
        known = {samples: speedup.median for samples, speedup in self.speedups.items() if speedup.median}
        margins = {samples: log(speedup * least / samples / CRITICAL_EFFICIENCY) for samples, speedup in known.items()}
        for (low, above), (high, below) in pairwise(margins.items()):
            if below <= 0:
                return float(low * (high / low) ** (above / (above - below)))
        return None


@dataclass(frozen=True)
class Saturation:
    """The curves of the experiment's own method at one combination of the sweep's other keys.

    Attributes:
        where: the values of those keys.
        noise: the estimate of the critical size that `decentral explain --noise` gives; None if there is none.
        is_tuned: whether each run has a learning rate of its own.
    """

    where: Mapping[str, Any]
    curves: Sequence[Curve]
    noise: float | None
    is_tuned: bool

    @property
    def labels(self) -> list[str]:
        """The values of the other keys, as texts."""
        return format_values(self.where, [*self.where])

    def to_document(self) -> dict[str, Any]:
        """Return the entry of `--json`."""
        curves = {
            curve.cause.replace(" ", "_"): {
                "speedups": {samples: speedup.median for samples, speedup in curve.speedups.items()},
                "critical_size": curve.critical_size,
            }
            for curve in self.curves
        }
        return {"where": dict(self.where), "noise": self.noise, **curves}


def find_saturations(points: Sequence[Point], noises: Mapping[str, float]) -> list[Saturation]:
    """Return the curves of some points; none unless they have a target and differ in their batch size or delay.

    Args:
        noises: the estimates of the gradient noise, by the title of a point.
    """
    fixed_batches = [point for point in points if point.comparison.methods[0].samples_per_node is None]
    points = [point for point in fixed_batches if is_comparable(point.settings)]
    varied = find_parallel_keys((point.values, point.settings) for point in points)
    groups: dict[str, list[Point]] = {}
    for point in points:
        groups.setdefault(name_curves(point.values, point.settings, varied), []).append(point)
    saturations = []
    for group in groups.values():
        runs = {read_parallelism(point.settings): point for point in group}
        least = min((run for run, point in runs.items() if point.comparison.methods[0].rounds_to_target), default=None)
        if least is not None and (curves := _build_curves(runs, least)):
            first = runs[least]
            where = {key: value for key, value in first.values.items() if key not in varied}
            saturations.append(Saturation(where, curves, noises.get(first.title), first.comparison.tuned is not None))
    return saturations


def _build_curves(runs: Mapping[Parallelism, Point], least: Parallelism) -> list[Curve]:
    """Return the curves that begin at the run `least`: of larger batches, and of longer delays."""
    reference = _list_times(runs[least], least)
    larger = [run for run in sorted(runs) if run >= least]
    lines = {
        "batch size": [run for run in larger if run.delay == least.delay],
        "delay": [run for run in larger if run.batch_size == least.batch_size],
    }
    return [
        Curve(cause, {run.samples: estimate_speedup(_list_times(runs[run], run), reference) for run in line})
        for cause, line in lines.items()
        if len(line) > 1
    ]


def _list_times(point: Point, parallelism: Parallelism) -> dict[int, float | None]:
    """Return the time to the target in gradients, by seed; nothing unless most seeds have reached it."""
    method = point.comparison.methods[0]
    steps = {run.seed: run.rounds_to_target for run in method.per_seed if method.rounds_to_target}
    return {seed: None if count is None else count / (parallelism.delay + 1) for seed, count in steps.items()}


def build_saturation_grids(saturations: Sequence[Saturation]) -> list[Grid]:
    """Return the table of speed-ups and that of critical sizes; nothing without curves."""
    if not saturations:
        return []
    return [_build_speedup_grid(saturations), _build_critical_grid(saturations)]


def _build_speedup_grid(saturations: Sequence[Saturation]) -> Grid:
    sizes = sorted({size for saturation in saturations for curve in saturation.curves for size in curve.speedups})
    rows = [
        (
            [*saturation.labels, curve.cause],
            [format_estimate(curve.speedups.get(size, Estimate()), in_times) for size in sizes],
        )
        for saturation in saturations
        for curve in saturation.curves
    ]
    note = (
        "Samples in parallel are nodes x batch size x (delay + 1), and a step takes 1 / (delay + 1) of the time of "
        "one gradient."
    )
    if not all(saturation.is_tuned for saturation in saturations):
        note += " The learning rate is not tuned for each cell, so the speed-up may saturate too early; use --tune."
    title = "Speed-up to the target, by samples in parallel"
    return Grid("saturation", title, INTERVALS, [*saturations[0].where, "Increasing"], [*map(str, sizes)], rows, note)


def _build_critical_grid(saturations: Sequence[Saturation]) -> Grid:
    causes = [*dict.fromkeys(curve.cause for saturation in saturations for curve in saturation.curves)]
    rows = []
    for saturation in saturations:
        measured = {curve.cause: curve.critical_size for curve in saturation.curves}
        sizes = [saturation.noise, *map(measured.get, causes)]
        rows.append(
            (saturation.labels or ["all"], [Cell(MISSING if size is None else f"{size:.1f}") for size in sizes])
        )
    title = "Samples in parallel at which the speed-up is half of the ideal"
    titles = ["Estimate", *(f"By {cause}" for cause in causes)]
    note = (
        "The estimate comes from `decentral explain --noise`. A dash means that a value is outside the measured range."
    )
    return Grid(
        "critical-sizes", title, "", [*saturations[0].where] or ["Cells"], titles, rows, note, explains_dashes=False
    )
