"""Compares the folders of some runs of `spot_training` with the first one.

    python -m launch.benchmarks.spot_report calm killed

The distance is that of the last weights. The sample efficiency is the share of a run's steps in which the first run
reaches the same test loss, on average over its last quarter. All are timed to the highest of their last losses.
"""

import json
import sys
from itertools import pairwise
from pathlib import Path
from statistics import median

import numpy as np
import torch
from torch import Tensor, nn

from launch.benchmarks.spot_training import TEST, build_gpt, compute_loss

SMOOTHED = 5
"""Saved models whose test losses make one point of a curve."""


def read_steps(folder: Path) -> dict[str, object]:
    """Return rank 0's usual step and its longest ones, and each rank's memory."""
    ranks = [[*map(json.loads, file.read_text().splitlines())] for file in sorted(folder.glob("steps-*.jsonl"))]
    gaps = [(later["time_s"] - row["time_s"], later["step"]) for row, later in pairwise(ranks[0][2:])]
    return {
        "step_s": round(median(gap_s for gap_s, _ in gaps), 4),
        "longest": [(step, round(gap_s, 2)) for gap_s, step in sorted(gaps, reverse=True)[:6]],
        "peak_mb": [max(row["peak_mb"] for row in rows) for rows in ranks],
        "harmed": sorted(int(mark.read_text()) for mark in folder.glob("harmed-*")),
    }


def read_curve(folder: Path) -> tuple[np.ndarray, Tensor]:
    """Return the smoothed steps, seconds and test losses of a run as rows, and its last weights."""
    model = build_gpt()
    began_s = json.loads((folder / "steps-0.jsonl").read_text().splitlines()[0])["time_s"]
    points = []
    for step in sorted(int(file.stem.removeprefix("weights-")) for file in folder.glob("weights-*.pt")):
        saved_s, weights = torch.load(folder / f"weights-{step}.pt")
        model.load_state_dict(weights)
        with torch.no_grad():
            points.append((step, saved_s - began_s, float(compute_loss(model, TEST))))
    curve = np.lib.stride_tricks.sliding_window_view(np.array(points).T, SMOOTHED, axis=1).mean(2)
    curve[2] = np.minimum.accumulate(curve[2])
    return curve, nn.utils.parameters_to_vector(model.parameters()).detach()


def main() -> None:
    folders = [*map(Path, sys.argv[1:])]
    rows = [{"run": folder.name, **read_steps(folder)} for folder in folders]
    if any(folders[0].glob("weights-*.pt")):
        curves, weights = zip(*map(read_curve, folders), strict=True)
        target = max(losses[-1] for _, _, losses in curves)
        first_steps, _, first_losses = curves[0]
        for row, (steps, seconds, losses), last in zip(rows, curves, weights, strict=True):
            late = (steps > 0.75 * steps[-1]) & (losses >= first_losses[-1])
            needed = np.interp(-losses[late], -first_losses, first_steps)
            row |= {
                "loss": round(losses[-1], 4),
                "distance": float((last - weights[0]).norm() / weights[0].norm()),
                "efficiency": round(float(np.mean(needed / steps[late])), 3),
                f"seconds to {target:.3f}": round(float(np.interp(-target, -losses, seconds)), 1),
            }
    sys.stdout.writelines(json.dumps(row) + "\n" for row in rows)


if __name__ == "__main__":
    main()
