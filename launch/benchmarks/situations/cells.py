"""The stored results, docs/results/situations.json: one cell for each method in each situation."""

import json
from hashlib import sha256
from pathlib import Path
from typing import Any

import yaml

from decentral.config import Experiment
from decentral.config.loading import load_experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.experiment.comparison.search import list_options
from decentral.experiment.results.comparison import Comparison, MethodResult

ROOT = Path(__file__).parents[3]
RESULTS = ROOT / "docs" / "results" / "situations.json"
SITUATION_FILES = ROOT / "launch" / "experiments" / "situations"
SITUATIONS = {
    "fast_links": "fast links",
    "slow_links": "slow links",
    "one_slow_link": "one slow link",
    "two_sites": "two sites",
    "cloud_regions": "cloud regions",
    "unequal_speeds": "unequal speeds",
    "skewed_data": "non-IID data",
    "come_and_go": "outages",
    "64_nodes": "64 nodes",
    "slow_links_text": "text, slow links",
    "one_slow_link_text": "text, one slow link",
    "two_sites_text": "text, two sites",
}
OURS = "streaming auto"
Cell = dict[str, Any]


def read_cells() -> list[Cell]:
    return json.loads(RESULTS.read_text()) if RESULTS.exists() else []


def select(cells: list[Cell], situation: str) -> dict[str, Cell]:
    return {cell["method"]: cell for cell in cells if cell["situation"] == situation}


def load_situation(name: str) -> Experiment:
    return load_experiment(Path(f"situation_{name}")).experiment


def read_file(name: str) -> tuple[dict[str, Any], dict[str, list[dict[str, Any]]]]:
    """Return a situation's file without its lists of further methods, and those."""
    text = yaml.safe_load((SITUATION_FILES / f"situation_{name}.yaml").read_text())
    lists = {key: text.pop(key) for key in ("compare", "baselines")}
    return text, lists


def compute_digests(name: str) -> dict[str, str]:
    """Return, by method, a digest of what the file says of it and of the defaults from which its trials begin."""
    (common, lists), digests = read_file(name), {}
    methods = resolve_methods(load_situation(name))
    for entry, method in zip([{}, *lists["compare"], *lists["baselines"]], methods, strict=True):
        start = list_options(method.algorithm, method.topology.name, method.optimizer.name)
        digests[method.label] = sha256(json.dumps([common, entry, start], sort_keys=True).encode()).hexdigest()[:8]
    return digests


def find_missing(name: str, cells: list[Cell]) -> list[str]:
    """Return the methods of a situation that have no cell with today's settings."""
    kept = {method: cell["digest"] for method, cell in select(cells, name).items()}
    return [method for method, digest in compute_digests(name).items() if kept.get(method) != digest]


def summarize(method: MethodResult, comparison: Comparison) -> dict[str, Any]:
    """Return what is kept of a cell's runs."""
    plan = comparison.topologies[method.topology].plan if method.topology else None
    return {
        "groups": plan and len(plan.groups),
        "loss": [round(run.final_test_loss or 0.0, 4) for run in method.per_seed],
        "efficiency": [round(run.efficiency or 0.0, 4) for run in method.per_seed],
    }


def keep(name: str, comparison: Comparison) -> None:
    """Put the cells of a comparison into the results, and drop those of methods that the situation no longer has."""
    digests, kept = compute_digests(name), read_cells()
    row = select(kept, name)
    for each in comparison.methods:
        if each.tuning is not None:  # otherwise it has run with the settings of its cell
            cell = {"situation": name, "method": each.name, "digest": digests[each.name], "rival": each.baseline}
            settings = {"lr": each.tuning.lr, **each.tuning.options}
            row[each.name] = cell | {"settings": settings, "trials": len(each.tuning.candidates)}
        row[each.name] |= summarize(each, comparison)
    cells = [cell for cell in kept if cell["situation"] != name] + [row[each] for each in digests if each in row]
    cells.sort(key=lambda cell: [*SITUATIONS].index(cell["situation"]))
    RESULTS.write_text("[\n" + ",\n".join(map(json.dumps, cells)) + "\n]\n")
