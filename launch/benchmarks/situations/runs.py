"""Runs in virtual time: the comparison of a situation, with tuning or with kept settings, and one run of a cell."""

import json
import shutil
import warnings
from pathlib import Path
from typing import Any

from decentral.config import Experiment
from decentral.config.resolved_methods import ResolvedMethod, resolve_methods
from decentral.experiment.comparison.budget import Budget
from decentral.experiment.comparison.compare import compare_simulated
from decentral.experiment.comparison.limit import BUDGET_DIVISORS, LIMIT_FOLDER, add_limit
from decentral.experiment.comparison.tuning import apply_settings
from decentral.experiment.preparation.consensus_steps import load_consensus_steps
from decentral.experiment.preparation.prepared_run import prepare_all
from decentral.experiment.results.comparison import COMPARISON_FILE, Comparison, Evaluation
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.run import simulate
from decentral.experiment.simulation import configure_torch
from launch.benchmarks.situations.cells import Cell, load_situation


def share_limit(same_task: Path, out: Path) -> Path:
    """Begin the folder `out` with the limit of another situation, which holds if the task is the same."""
    out.mkdir(parents=True, exist_ok=True)
    (out / "started.json").write_text("{}")
    last_part = same_task / LIMIT_FOLDER / f"{BUDGET_DIVISORS[-1]}th" / COMPARISON_FILE
    if last_part.exists() and not (out / LIMIT_FOLDER).exists():
        shutil.copytree(same_task / LIMIT_FOLDER, out / LIMIT_FOLDER)
    return out


def open_folder(name: str, runs: Path) -> Path:
    """Create a situation's folder among the runs, with the limit of slow links if that has been measured."""
    return share_limit(runs / ("slow_links_text" if name.endswith("text") else "slow_links"), runs / name)


def format_settings(settings: dict[str, Any]) -> list[str]:
    return [f"--set={key}={json.dumps(value)}" for key, value in settings.items()]


def compare(name: str, labels: list[str], runs: Path) -> Comparison:
    """Tune and compare some methods of a situation."""
    experiment = load_situation(name)
    methods = [method for method in resolve_methods(experiment) if method.label in labels]
    return _compare(experiment, methods, open_folder(name, runs), tuning=True)


def compare_again(name: str, cells: list[Cell], runs: Path) -> Comparison:
    """Compare the methods of some cells of a situation with their chosen settings. Only the limit is tuned."""
    experiment = load_situation(name)
    methods = [restore_method(experiment, cell) for cell in cells]
    return _compare(experiment, methods, open_folder(name, runs), tuning=False)


def _compare(experiment: Experiment, methods: list[ResolvedMethod], out: Path, tuning: bool) -> Comparison:
    with configure_torch(experiment), warnings.catch_warnings(action="ignore"):
        compare_simulated(experiment, out, "python -m launch.benchmarks.situations", _ignore, tuning, methods)
        add_limit(experiment, out, _ignore, tuning=True)
    return read_comparison(out / COMPARISON_FILE)


def _ignore(*_progress: object) -> None:
    """Show no progress."""


def restore_method(experiment: Experiment, cell: Cell) -> ResolvedMethod:
    """Return a cell's method with the settings that its trials chose."""
    (method,) = (each for each in resolve_methods(experiment) if each.label == cell["method"])
    return apply_settings(method, cell["settings"])


def repeat(cell: Cell) -> list[Evaluation]:
    """Run a cell's method with its chosen settings, at the first of its seeds."""
    experiment, rows = load_situation(cell["situation"]), list[Evaluation]()
    with configure_torch(experiment), warnings.catch_warnings(action="ignore"):
        methods = [restore_method(experiment, cell)]
        (prepared,) = prepare_all(experiment, methods, experiment.seeds[0], load_consensus_steps(None))
        simulate(Budget(simulate, is_steady=experiment.clock.is_steady).fit(prepared), rows.append)
    return rows
