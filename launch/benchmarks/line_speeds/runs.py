"""The task, and its simulated runs.

docs/results/line-speeds.json keeps each under its settings, and none is made twice.
"""

import fcntl
import json
from copy import deepcopy
from dataclasses import replace
from functools import cache
from math import inf
from pathlib import Path
from time import process_time
from typing import Any

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import decentral
from decentral.algorithms.streaming.pass_schedule import PassSchedule
from decentral.config import GCIDE
from decentral.config.resolved_methods import resolve_methods
from decentral.data.dataset import Data
from decentral.data.loading import load_data
from decentral.experiment.preparation.consensus_steps import load_consensus_steps
from decentral.experiment.preparation.prepared_run import prepare_all
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.run import simulate
from decentral.experiment.simulation import configure_torch

ROOT = Path(__file__).parents[3]
RESULTS = ROOT / "docs" / "results" / "line-speeds.json"
NODES = 8
STEPS = 600
BATCH_SIZE = 4
PARAMETERS = 62_784
STEP_S = 0.45
LATENCY_S = 50e-6
TEXT = GCIDE(name="gcide", context=32)
TASK = {
    "nodes": NODES,
    "rounds": STEPS,
    "batch_size": BATCH_SIZE,
    "data": {"name": TEXT.name, "context": TEXT.context},
    "model": {"name": "gpt", "width": 48, "heads": 2, "layers": 2},
    "max_grad_norm": 1.0,
    "metric": "loss",
    "diagnostics": [],
    "baselines": [],
}
RECIPE = {"name": "adamw", "lr": 0.02, "betas": [0.9, 0.95], "weight_decay": 0.1, "fused": True}
Settings = dict[str, Any]
_CONSENSUS_STEPS = load_consensus_steps(None)
skipped: set[str] | None = None
"""If it is a set, missing runs with a seed are not made: it collects their settings, and their loss is infinite."""


def measure(**settings: Any) -> dict[str, Any]:
    """Return the kept result of `_run` with these arguments, after making the run if there is none."""
    for kept in read_runs():
        if kept["settings"] == settings:
            return kept
    if skipped is not None and "seed" in settings:
        skipped.add(json.dumps(settings))
        return {"loss": inf}
    began_s = process_time()
    run = {"settings": settings, **_run(**settings)}
    print(f"{process_time() - began_s:.0f} s: {json.dumps(run)}", flush=True)
    with Path(__file__).open() as lock:  # several commands may measure different lines
        fcntl.flock(lock, fcntl.LOCK_EX)
        write_runs([*read_runs(), run])
    return run


def read_runs() -> list[dict[str, Any]]:
    return json.loads(RESULTS.read_text()) if RESULTS.exists() else []


def write_runs(runs: list[dict[str, Any]]) -> None:
    partial = RESULTS.with_suffix(".partial")
    partial.write_text("[\n" + ",\n".join(sorted({*map(json.dumps, runs)})) + "\n]\n")
    partial.replace(RESULTS)


def _run(
    seed: int | None = None, ratio: float | None = None, recipe: Settings | None = None, **changes: Any
) -> dict[str, Any]:
    """Simulate the task with some changes.

    Args:
        seed: of a run whose final `loss` is returned. A run without one returns the `share` of steps in its second
            half, and the `schedule` if it has chosen one. Its rounds must be odd: the last has the final merge.
        ratio: the steps that a model of 32 bits takes over a node's line; None for a run without a clock.
        recipe: changes of the optimizer.
    """
    keys = TASK | changes
    rounds = keys["rounds"]
    schedule = {"name": "cosine", "warmup": rounds // 10, "final": 0.1}
    keys["optimizer"] = RECIPE | (recipe or {}) | {"schedule": schedule}
    keys["evaluate_every"] = rounds // 2 if seed is None else rounds
    if ratio is not None:
        links = {"rate_bit_s": None, "rates": [32 * PARAMETERS / (ratio * STEP_S)] * NODES, "latency_s": LATENCY_S}
        keys["clock"] = {"gradient_s": STEP_S, "all_reduce": "fastest", **links}
    try:
        models, rows = _simulate(keys, seed or 0)
    except decentral.DivergedError:
        return {"loss": inf}
    if seed is not None:
        return {"loss": round(_compute_test_loss(models), 4)}
    share = round(STEP_S * (rows[2].round - rows[1].round) / (rows[2].seconds - rows[1].seconds), 4)
    return {"share": share} | ({"schedule": read_choice(rows[-1])} if rows[-1].schedule else {})


def read_choice(row: Evaluation) -> dict[str, int]:
    """Return the fixed schedule that repeats a run of `schedule: auto`, from an evaluation after its choice."""
    return PassSchedule.model_validate(row.schedule).model_dump(exclude_defaults=True)


def _simulate(keys: Settings, seed: int) -> tuple[list[nn.Module], list[Evaluation]]:
    """Return the nodes' trained models, and the run's evaluations."""
    experiment = decentral.load(keys).experiment
    text = _load_text()
    # Testing every node on all samples would take as long as the training.
    data = replace(text, test_inputs=text.test_inputs[:1], test_targets=text.test_targets[:1])
    rows: list[Evaluation] = []
    with configure_torch(experiment):
        (prepared,) = prepare_all(experiment, resolve_methods(experiment), seed, _CONSENSUS_STEPS, data)
        assert prepared.task.parameter_count == PARAMETERS
        models = simulate(prepared, rows.append)
    return [*models.values()], rows


@cache
def _load_text() -> Data:
    return load_data(TEXT, NODES, 0, ROOT, torch.float32)


@torch.no_grad()
def _compute_test_loss(models: list[nn.Module]) -> float:
    """Return the test loss of the mean of the nodes' models."""
    text = _load_text()
    mean = deepcopy(models[0]).eval()
    vectors = torch.stack([parameters_to_vector(model.parameters()) for model in models])
    vector_to_parameters(vectors.mean(0), mean.parameters())
    return float(text.loss(mean(text.test_inputs), text.test_targets))
