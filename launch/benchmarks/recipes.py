"""What a sample teaches under `streaming`, with a recipe that is tuned for DDP alone; in the simulator.

python -m launch.benchmarks.recipes [TASK ...]

The figure is the share of our samples that DDP needs for our test loss. DDP runs its whole schedule at several lengths,
between which the share is interpolated. Each run is kept, so the command goes on where it was stopped.
"""

import argparse
import json
import warnings
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import product
from math import inf
from pathlib import Path
from statistics import mean
from typing import Any

import torch
import yaml

from decentral.errors import DivergedError
from decentral.experiment.api.settings import load
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.run import simulate
from decentral.experiment.setup.preparation import PreparedRun, prepare_main_method
from decentral.experiment.training.scoring import score
from launch.benchmarks.cluster import keep, read_kept
from launch.benchmarks.line_speeds.runs import read_choice
from launch.benchmarks.recipe_tasks import RECIPES, Recipe

RATIOS = (0.9, 3.5)
"""The steps that a model of 32 bits takes over a node's line."""
RATE_STEP = 1.5
"""The factor between the rates that DDP tries."""
LENGTH_STEP = 1.4
"""The factor between the lengths of DDP's runs."""
MOST_LENGTHS = 4
"""The most runs of DDP that are shorter than ours, or longer."""
CHOICE_STEPS = 10
"""Steps within which `schedule: auto` has chosen."""


def prepare(experiment: dict[str, Any]) -> PreparedRun:
    return prepare_main_method(load(experiment).experiment)


def keep_few_tests(prepared: PreparedRun) -> PreparedRun:
    """Return the run with two test samples. It scores each node's model, which could take as long as the training."""
    data = prepared.task.data
    few_tests = replace(data, test_inputs=data.test_inputs[:2], test_targets=data.test_targets[:2])
    return replace(prepared, task=replace(prepared.task, data=few_tests))


def train(experiment: dict[str, Any]) -> float:
    """Return the last test loss of the mean of all nodes' weights and running statistics."""
    prepared = prepare(experiment)
    try:
        modules = [*simulate(keep_few_tests(prepared), lambda _: None).values()]
    except DivergedError:
        return inf
    for first, *others in zip(*(module.state_dict().values() for module in modules), strict=True):
        if first.is_floating_point() and not all(torch.equal(first, other) for other in others):
            first.copy_(sum(others, first) / len(modules))
    return score(modules[0], prepared.task.data, pass_size=prepared.task.pass_size).loss


def find_choice(experiment: dict[str, Any]) -> dict[str, int]:
    """Return the fixed schedule that `schedule: auto` chooses in an experiment."""
    optimizer = experiment["optimizer"] | {"schedule": "constant"}
    rows: list[Evaluation] = []
    prepared = prepare(experiment | {"rounds": CHOICE_STEPS, "batch_size": 1, "optimizer": optimizer})
    simulate(keep_few_tests(prepared), rows.append)
    return read_choice(rows[-1])


@dataclass
class Study:
    """The runs of one recipe on a number of nodes; the file `kept` has a line for each."""

    recipe: Recipe
    nodes: int
    seeds: range
    kept: Path

    def _recall(self, key: object, compute: Callable[[], Any]) -> Any:
        text = json.dumps(key, sort_keys=True)
        if read_kept(self.kept, text) is None:
            keep(self.kept, text, compute())
        return read_kept(self.kept, text)

    def train_ddp(self, seed: int, rate_factor: float, length: float = 1.0) -> float:
        experiment = self.recipe.build_ddp_experiment(self.nodes, seed, rate_factor, length)
        return float(self._recall(experiment, lambda: train(experiment)))

    @cached_property
    def rate_factor(self) -> float:
        """The factor on the recipe's rate at which DDP's mean loss is lower than at both neighboring rates."""
        power = 0
        for direction in (1, -1):
            while self._try_rate(power + direction) < self._try_rate(power):
                power += direction
        return RATE_STEP**power

    def _try_rate(self, power: int) -> float:
        return mean(self.train_ddp(seed, RATE_STEP**power) for seed in range(self.recipe.seeds))

    def compute_ddp_loss(self, length: float) -> float:
        return mean(self.train_ddp(seed, self.rate_factor, length) for seed in self.seeds)

    def describe_share(self, loss: float) -> str:
        """Return the length of DDP's run that ends at a loss, as a share of the recipe's."""
        step = LENGTH_STEP if loss < self.compute_ddp_loss(1) else 1 / LENGTH_STEP
        for power in range(MOST_LENGTHS):
            near = self.compute_ddp_loss(step**power)
            far = self.compute_ddp_loss(step ** (power + 1))
            if min(near, far) <= loss <= max(near, far):
                return f"{step ** (power + (loss - near) / (far - near)):.2f}"
        return f"{'above' if step > 1 else 'below'} {step**MOST_LENGTHS:.2f}"

    @cached_property
    def _model_bits(self) -> int:
        model = prepare(self.recipe.build_ddp_experiment(1, 0, 1, 1)).task.initial_model
        return 32 * sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)

    def train_streams(self, ratio: float, options: dict[str, Any]) -> tuple[str, list[float]]:
        """Return the schedule and the loss of each seed. Ratios that lead to the same schedule share their runs."""
        algorithm = {"name": "streaming", "schedule": "auto"} | options
        rates = [self._model_bits / ratio] * self.nodes
        clock = {"clock": {"gradient_s": 1, "latency_s": 0, "rate_bit_s": None, "rates": rates}}
        method = {"algorithm": algorithm, "topology": "auto"}
        runs = [self.recipe.build_experiment(self.nodes, seed, self.rate_factor, 1) | method for seed in self.seeds]
        schedule = algorithm["schedule"] or f"free-running at {ratio}"
        if schedule == "auto":
            schedule = self._recall(runs[0] | clock, partial(find_choice, runs[0] | clock))
        return str(schedule), [self._recall([run, schedule], partial(train, run | clock)) for run in runs]

    def measure(self, ratio: float, options: dict[str, Any]) -> list[str]:
        """Return the cells of a row from `schedule` on."""
        schedule, losses = self.train_streams(ratio, options)
        ddp_losses = [self.train_ddp(seed, self.rate_factor) for seed in self.seeds]
        listed = [", ".join(f"{loss:.3f}" for loss in side) for side in (ddp_losses, losses)]
        rate = self.recipe.optimizer["lr"] * self.rate_factor
        return [schedule, f"{rate:.2g}", *listed, self.describe_share(mean(losses))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tasks", nargs="*", default=[*RECIPES], help=", ".join(RECIPES))
    parser.add_argument("--nodes", type=int, nargs="+", choices=(2, 4, 8, 16, 32), help="by default the task's")
    parser.add_argument("--seeds", type=int, help="their number; by default the task's")
    parser.add_argument("--ratios", type=float, nargs="+", default=RATIOS)
    parser.add_argument("--options", type=yaml.safe_load, nargs="+", default=[{}], help="of streaming, a row each")
    parser.add_argument(
        "--kept", type=Path, default=Path("docs/results/recipes.jsonl"), help="delete it to measure anew"
    )
    given = parser.parse_args()
    if unknown := [name for name in given.tasks if name not in RECIPES]:
        parser.error(f"found the task {unknown[0]}; give some of {', '.join(RECIPES)}")
    given.kept.parent.mkdir(parents=True, exist_ok=True)
    warnings.simplefilter("ignore")
    print("task | nodes | ratio | options | schedule | rate | DDP's losses | ours | share")
    for name in given.tasks:
        recipe = RECIPES[name]
        for nodes in given.nodes or recipe.nodes:
            study = Study(recipe, nodes, range(given.seeds or recipe.seeds), given.kept)
            for options, ratio in product(given.options, given.ratios):
                print(name, nodes, ratio, options, *study.measure(ratio, options), sep=" | ", flush=True)


if __name__ == "__main__":
    main()
