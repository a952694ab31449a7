"""Print a table of the accuracy of each aggregation rule under each attack, on three graphs.

Run it as `python -m decentral.experiment.benchmarks.byzantine`. Data, model, seeds, rules and Byzantine nodes come from
the shipped experiment `byzantine`.
"""

import warnings
from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any

import torch

from decentral.config import Experiment
from decentral.config.loading import load_experiment, validate_sections
from decentral.config.resolved_methods import ResolvedMethod, resolve_methods
from decentral.config.shipped import list_shipped_experiments
from decentral.errors import DivergedError, Notice
from decentral.experiment.preparation.prepared_run import prepare
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import simulate
from decentral.experiment.tasks.task import Task, build_task

ATTACKS = ("none", "sign-flip", "label-flip", "alie", "foe", "mimic", "dissensus", "noise", "nan")

GRAPHS: dict[str, tuple[dict[str, Any], int]] = {
    "complete": ({"name": "complete"}, 2),
    "dumbbell": ({"name": "two_cliques"}, 1),
    "ring with chords": ({"name": "small_world", "neighbors": 4, "rewire": 0.0}, 1),
}
"""For each graph, its topology section and the largest number of Byzantine nodes among a node's neighbors."""


def build_table(experiment: Experiment, attacks: Sequence[str] = ATTACKS) -> Iterator[str]:
    """Yield the lines of a Markdown table of honest nodes' mean accuracy: mean and half the range over seeds."""
    experiment = experiment.model_copy(update={"evaluate_every": experiment.rounds, "diagnostics": []})
    tasks = [build_task(experiment, seed) for seed in experiment.seeds]
    yield f"| graph | rule | {' | '.join(attacks)} |"
    yield "|---|---|" + "--:|" * len(attacks)
    for graph in GRAPHS:
        for method in resolve_methods(experiment):
            if method.baseline:
                continue
            cells = [_measure_cell(experiment, _vary(method, graph, attack), tasks) for attack in attacks]
            name = method.label if method.algorithm.name == "robust" else method.algorithm.name
            yield f"| {graph} | {name} | {' | '.join(cells)} |"


def _vary(method: ResolvedMethod, graph: str, attack: str) -> ResolvedMethod:
    """Return the method with one of `GRAPHS` and one of `ATTACKS` in place of its own graph and attack."""
    topology, byzantine_neighbors = GRAPHS[graph]
    options = method.algorithm.model_dump()
    options["attack"] = None if attack == "none" else {"name": attack, "nodes": options["attack"]["nodes"]}
    options["check_agreement"] = graph != "dumbbell"  # every rule's check would refuse the dumbbell
    rule = options.get("aggregation", options)
    if "f" in rule:
        rule["f"] = byzantine_neighbors
    sections = validate_sections(algorithm=options, topology=topology)
    return replace(method, algorithm=sections.algorithm, topology=sections.topology)


def _measure_cell(experiment: Experiment, method: ResolvedMethod, tasks: Sequence[Task]) -> str:
    """Simulate the method on each seed's task, and return the text of its cell in the table."""
    percentages = []
    for task in tasks:
        rows: list[Evaluation] = []
        try:
            simulate(prepare(experiment, method, task.seed, task), rows.append)
        except DivergedError:
            continue
        percentages.append(100 * fmean(rows[-1].accuracies))
    if len(percentages) < len(tasks):
        return f"{len(tasks) - len(percentages)} diverged"
    return f"{fmean(percentages):.0f} ± {(max(percentages) - min(percentages)) / 2:.0f}"


if __name__ == "__main__":
    warnings.simplefilter("ignore", Notice)
    torch.set_num_threads(1)
    for line in build_table(load_experiment(list_shipped_experiments()["byzantine"]).experiment):
        print(line, flush=True)  # noqa: T201
