"""The simulated sample efficiency of methods that save bandwidth, each with DDP's recipe.

python -m launch.benchmarks.recipes [TASK ...]

Sample efficiency is the samples that DDP needs for a test loss, divided by those that the method needs. DDP's samples
are interpolated between complete runs of several lengths. Each run is stored, so the command resumes after an
interruption. docs/results/recipes.md has the table. The lengths differ by factors of 1.4, and values from 1 to 1.05 are
extrapolated. A cell is "flat" if DDP's loss falls by less than 1 percent when it trains 1.4 times as long.
"""

import argparse
import json
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from pathlib import Path
from statistics import mean

import torch

from launch.benchmarks.cluster import keep, read_kept
from launch.benchmarks.recipe_runs import train_asynchronously, train_ddp, train_powersgd, train_streaming, train_trees
from launch.benchmarks.recipe_tasks import ALL_RECIPES, RECIPES, Recipe, Settings

DILOCO = {"name": "streaming-diloco", "bits": "auto", "outer_lr": 1, "outer_momentum": 0.8}
ASYNCHRONOUS = {
    "streaming": {"algorithm": {"name": "streaming", "outer_momentum": "auto"}, "topology": "auto"},
    "diloco": {"algorithm": DILOCO, "optimizer": {"lr": 0.001, "betas": [0, 0.99]}},
}
"""For `wide`. DiLoCo's settings follow those tuned in situation_slow_links_text; with DDP's AdamW it is unstable."""
METHODS: dict[str, Callable[[Recipe, Settings], Settings]] = {
    "ddp": train_ddp,
    "4-bit": partial(train_trees, bits=4),
    "2-bit": partial(train_trees, bits=2),
    "1-bit": partial(train_trees, bits=1),
    **{f"{bits}-bit": partial(train_trees, bits=bits) for bits in (0.9, 0.5, 0.25)},
    "streaming": partial(train_streaming, transfer_steps=0.9),
    "streaming-2-bit": partial(train_streaming, transfer_steps=0.9, schedule={"pass_steps": 1, "bits": 2}),
    "streaming-slow": partial(train_streaming, transfer_steps=3.5),
    "streaming-default": partial(train_streaming, transfer_steps=0.9, outer_momentum=None),
    "powersgd": train_powersgd,
    "powersgd-0.5-bit": partial(train_powersgd, bits=0.5),
    "powersgd-3": partial(train_powersgd, rank=3),
    "powersgd-12-every-2": partial(train_powersgd, rank=12, every=2),
    **{
        f"{name}-at-{ratio}": partial(train_asynchronously, ratio=ratio, method=method)
        for name, method in ASYNCHRONOUS.items()
        for ratio in (30, 60, 200)
    },
}
COLUMNS = ("4-bit", "2-bit", "1-bit", "streaming", "streaming-2-bit", "powersgd")
FACTOR_COLUMNS = ("0.5-bit", "powersgd-0.5-bit")
KEPT = Path("docs/results/recipes.jsonl")
LENGTH_STEP = 1.4
"""The factor between the lengths of DDP's runs."""
MOST_LENGTHS = 3
"""The most runs of DDP that are shorter than the recipe's, or longer."""
MOST_EXTRAPOLATED = 1.05
"""Shares up to this are extrapolated from DDP's shorter run, which spares a longer one."""
LEAST_FALL = 0.01
"""The part of DDP's loss by which it must fall from one length to the next for an interpolation."""


class NotRunError(Exception):
    """A run is not among the kept ones, and no new runs are to be made."""


def describe_share(loss: float, find_ddp_loss: Callable[[float], float], steps: int) -> str:
    """Return the length of DDP's run that ends at a loss, as a share of `steps`, or else why there is none.

    Args:
        find_ddp_loss: returns DDP's loss after a whole schedule within a share of `steps`.
    """
    if loss == inf:
        return "diverges"
    power = -1
    while -MOST_LENGTHS <= power < MOST_LENGTHS:
        short, long = (round(steps * LENGTH_STEP**exponent) / steps for exponent in (power, power + 1))
        fall = find_ddp_loss(short) - find_ddp_loss(long)
        if not fall >= LEAST_FALL * find_ddp_loss(long):
            return f"flat: loss {loss:.3f}, DDP {find_ddp_loss(1):.3f}"
        share = short * (long / short) ** min((find_ddp_loss(short) - loss) / fall, 2)
        if loss > find_ddp_loss(short):
            power -= 1
        elif loss < find_ddp_loss(long) and share > MOST_EXTRAPOLATED:
            power += 1
        else:
            return f"{share:.2f}"
    return f"below {short:.2f}" if power < 0 else f"above {long:.2f}"


@dataclass(frozen=True)
class Study:
    """The runs of one recipe; the file `kept` has a line for each."""

    recipe: Recipe
    kept: Path
    trains: bool = True  # whether runs that are not kept are made
    device: str = "cpu"

    def run(self, method: str, seed: int, length: float = 1.0) -> Settings:
        """Return the result of a run, which is made only if it is not kept."""
        experiment = self.recipe.build_experiment(seed, length)
        key = json.dumps([method, experiment], sort_keys=True)
        if read_kept(self.kept, key) is None:
            if not self.trains:
                raise NotRunError
            keep(self.kept, key, METHODS[method](self.recipe, experiment | {"device": self.device}))
        return read_kept(self.kept, key)

    def find_loss(self, method: str, seeds: int, length: float = 1.0) -> float:
        """Return a method's mean test loss over the first seeds."""
        return mean(self.run(method, seed, length)["loss"] for seed in range(seeds))

    def describe_loss(self, method: str, seeds: int) -> str:
        try:
            return f"{self.find_loss(method, seeds):.3f}"
        except NotRunError:
            return "not run"

    def compare_with_ddp(self, loss: float, seeds: int) -> str:
        """Return the sample efficiency of a mean loss over the first seeds."""
        return describe_share(loss, partial(self.find_loss, "ddp", seeds), self.recipe.steps)

    def describe_efficiency(self, method: str, seeds: int) -> str:
        try:
            share = self.compare_with_ddp(self.find_loss(method, seeds), seeds)
        except NotRunError:
            return "not run"
        rank = self.run(method, 0).get("rank")
        return share if rank is None else f"{share} ({rank})"

    def list_cells(self, methods: Sequence[str] = COLUMNS, seeds: int | None = None) -> list[str]:
        """Return the losses of DDP and of the first method, and then each method's sample efficiency.

        Args:
            seeds: their number; by default the recipe's for 4 bits, and one for other methods.
        """
        counts = [seeds or (self.recipe.seeds if method == "4-bit" else 1) for method in methods]
        losses = [self.describe_loss(method, counts[0]) for method in ("ddp", methods[0])]
        return [*losses, *map(self.describe_efficiency, methods, counts)]


def format_row(cells: list[str]) -> str:
    return f"| {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tasks", nargs="*", default=[*RECIPES], help=", ".join(ALL_RECIPES))
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=COLUMNS, help="one column per method")
    parser.add_argument("--seeds", type=int, help="number of seeds (default: the task's for 4-bit, otherwise 1)")
    parser.add_argument("--kept", type=Path, default=KEPT, help="stored runs; a new file reruns all")
    parser.add_argument("--lr-factor", type=float, default=1.0, help="multiplies the learning rate of all methods")
    parser.add_argument("--only-kept", action="store_true", help="print the stored results without training")
    parser.add_argument("--device", default="cpu", help="on which the nodes train, such as cuda")
    given = parser.parse_args()
    if unknown := [name for name in given.tasks if name not in ALL_RECIPES]:
        parser.error(f"unknown task {unknown[0]}; choose from {', '.join(ALL_RECIPES)}")
    given.kept.parent.mkdir(parents=True, exist_ok=True)
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    print(format_row(["task", "DDP's loss", f"loss of {given.methods[0]}", *given.methods]))
    for name in given.tasks:
        study = Study(ALL_RECIPES[name].scale_lr(given.lr_factor), given.kept, not given.only_kept, given.device)
        print(format_row([f"`{name}`", *study.list_cells(given.methods, given.seeds)]), flush=True)


if __name__ == "__main__":
    main()
