"""Time to the same loss on slow lines, in virtual time: `python -m tests.streaming_study --help`.

Every method gets the time of 1,000 steps, and then a last merge that costs all the same. Its efficiency is the time in
which all-reduce over a free network reaches the test loss of its merged model, over the time that it used. Settings
are chosen at seed 0, by equally many trials for each method; the table has seeds 1 to 3. No run is made twice.
"""

# ruff: noqa: T201

import json
import subprocess
import sys
from argparse import ArgumentParser
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr
from dataclasses import dataclass, replace
from io import StringIO
from itertools import combinations, cycle, pairwise, product
from math import inf, isfinite
from pathlib import Path
from statistics import geometric_mean
from tempfile import TemporaryDirectory
from typing import Any

import decentral
from decentral.algorithms.centralized.diloco import DiLoCo, DiLoCoState
from decentral.errors import DivergedError
from decentral.interface.peer import Peer

Settings = dict[str, Any]  # keys of an experiment, as `decentral.simulate` takes them

STEPS, STEP_S, SEEDS, TRIALS = 1000, 0.01, (1, 2, 3), 8
PARAMETERS = {"images": 29_194, "text": 15_936}
DECAY = 1e-3  # AdamW's in a step at the full rate, whatever that is
LR, EVERY, OUTER = "optimizer.lr", "algorithm.every", "algorithm.outer_momentum"
OUTER_LR = "algorithm.outer_lr"
NO_MOMENTUM: dict[str, Settings] = {"images": {"optimizer.momentum": 0}, "text": {"optimizer.betas": [0.0, 0.99]}}
LIMIT_LR = {
    "images": {125: 0.16, 250: 0.16, 500: 0.16, 1000: 0.113},
    "text": {125: 0.04, 250: 0.028, 500: 0.02, 1000: 0.02},
}


@dataclass(frozen=True)
class Network:
    """The steps that a model of 16 bits takes over each node's line, and over each link between the two halves."""

    lines: tuple[float, ...]
    across: float = 0.0
    groups: Any = "cliques"  # the streams that fit it
    edges: list[list[int]] | None = None  # of those streams, if they leave some pairs out

    @property
    def merge_steps(self) -> float:
        """Time of an all-reduce in which each node owns an equal part, and which uses all links at once."""
        return 2 * max((len(self.lines) - 1) * max(self.lines), self.across) / len(self.lines)

    @property
    def last_merge_steps(self) -> float:
        """Along a tree, in which the slow node is a leaf, 16 pieces cross its line and come back, overlapping."""
        return max(self.lines) * 17 / 16 if self.edges else self.merge_steps

    def build_rates(self, task: str) -> list[list[float | None]]:
        nodes = range(len(self.lines))
        sites = [2 * node // len(nodes) for node in nodes]
        steps = [[self.lines[i] if i == j else self.across * (sites[i] != sites[j]) for j in nodes] for i in nodes]
        return [[compute_rate(task, each) if each else None for each in row] for row in steps]


SITES = [[0, 1, 2, 3], [4, 5, 6, 7], [*range(8)]]
HANGING = [[0, 1], *map(list, combinations(range(1, 8), 2))]
NETWORKS = {
    "equal-8": Network((8,) * 8),
    "equal-100": Network((100,) * 8),
    "slow-node": Network((100,) + (2,) * 7, groups=[[*range(1, 8)], [0, 1]], edges=HANGING),
    "left-out": Network((2,) * 7),
    "two-sites": Network((2,) * 8, across=400, groups=SITES),  # 100 for the four links of a host together
    "two-sites-100": Network((2,) * 8, across=100, groups=SITES),
}


@dataclass(frozen=True)
class Method:
    """A method, with the values from which its tuning starts: `start(task, network)`; those with `every` block."""

    algorithm: Settings
    start: Callable[[str, Network], Settings]
    has_inner_momentum: bool = True
    fits_groups: bool = False
    trials: int = TRIALS


@dataclass(frozen=True, kw_only=True)
class GrowingDiLoCo(DiLoCo):
    """DiLoCo with the outer momentum of `streaming`, which is at most k / (k + 3) in the k-th outer step."""

    async def step(self, state: DiLoCoState, peer: Peer) -> Any:
        k, rest = divmod(peer.round + 1, self.every)
        if rest:
            return await DiLoCo.step(self, state, peer)
        before, now = (min(self.outer_momentum, each / (each + 3)) for each in (k - 1, k))
        state.momentum.mul_(before / now)
        return await DiLoCo.step(replace(self, outer_momentum=now), state, peer)


def start_local_sgd(task: str, network: Network) -> Settings:
    return {LR: {"images": 0.056, "text": 0.02}[task], EVERY: 32 if network.merge_steps < 50 else 200}


def start_diloco(task: str, network: Network) -> Settings:
    fast, slow = {"images": ((0.256, 32, 0.8), (0.3, 200, 0.6)), "text": ((0.008, 32, 0.6), (0.012, 200, 0.5))}[task]
    return dict(zip((LR, EVERY, OUTER), fast if network.merge_steps < 50 else slow, strict=True))


def start_growing_diloco(task: str, network: Network) -> Settings:
    fast = {"images": {LR: 0.358}, "text": {LR: 0.0112, EVERY: 21}}[task] if network.merge_steps < 50 else {}
    return start_diloco(task, network) | fast | {OUTER: 0.86}


def start_streaming_diloco(task: str, network: Network) -> Settings:
    fast, slow = {"images": ((0.2, 0.8), (0.28, 0.6)), "text": ((0.009, 0.8), (0.009, 0.6))}[task]
    return dict(zip((LR, OUTER), fast if network.merge_steps < 50 else slow, strict=True)) | {OUTER_LR: 1.0}


def start_streaming(task: str, _: Network) -> Settings:
    return {LR: LIMIT_LR[task][STEPS], OUTER: 0.8}


METHODS = {
    "local-sgd": Method({"name": "fedavg", "compression": "bf16"}, start_local_sgd),
    "diloco": Method({"name": "diloco", "compression": "bf16", "outer_lr": 1}, start_diloco, has_inner_momentum=False),
    "diloco-growing": Method(
        {"name": "tests.streaming_study:GrowingDiLoCo", "compression": "bf16", "outer_lr": 1},
        start_growing_diloco,
        has_inner_momentum=False,
    ),
    "streaming-diloco": Method({"name": "streaming-diloco"}, start_streaming_diloco, has_inner_momentum=False),
    "streaming": Method({"name": "streaming"}, start_streaming, fits_groups=True),
    "streaming-untuned": Method(
        {"name": "streaming"}, lambda task, _: {LR: LIMIT_LR[task][STEPS]}, fits_groups=True, trials=1
    ),
}


def compute_rate(task: str, steps: float) -> float:
    """Return the bits per second at which a model of 16 bits takes so many steps."""
    return 16 * PARAMETERS[task] / (steps * STEP_S)


def move(key: str, value: float, direction: int) -> float:
    """Return the next larger (1) or smaller (-1) value to try."""
    if "momentum" in key:
        return max(0.0, round(1 - (1 - value) / 1.4**direction, 2))
    return max(1, round(value * 1.5**direction)) if isinstance(value, int) else float(f"{value * 1.4**direction:.3g}")


def tune(compute_loss: Callable[[Settings], float], start: Settings, trials: int) -> Settings:
    """Return the best of so many settings: each value in turn is moved up, or down if that does not help."""
    best, tried = start, [(compute_loss(start), start)]
    for _, key in zip(range(trials * len(start)), cycle(start), strict=False):
        for direction in (1, -1):
            trial = best | {key: move(key, best[key], direction)}
            if len(tried) < trials and all(trial != other for _, other in tried):
                tried.append((compute_loss(trial), trial))
                best = min(tried, key=lambda pair: pair[0])[1]
            if best == trial:
                break
    return best


def interpolate_steps(losses: dict[int, float], loss: float) -> float:
    """Return the steps that reach a loss, which is taken as linear in their logarithm between runs, and beyond them."""
    pairs = list(pairwise(sorted(losses.items())))
    (short, above), (long, below) = next((pair for pair in pairs if loss >= pair[1][1]), pairs[-1])
    return float(short * (long / short) ** ((above - loss) / (above - below)))


@dataclass(frozen=True)
class Study:
    """Runs of one task, kept in a file that several processes may share."""

    task: str
    cache: Path
    skew: float | None = None  # alpha of a Dirichlet partition

    def run(self, settings: Settings, seed: int) -> float:
        """Return the merged model's test loss."""
        return float(self.look_up(settings, seed, self._simulate)["loss"])

    def look_up(self, settings: Settings, seed: int, make: Callable[[Settings, int], Settings]) -> Settings:
        """Return the record of a run, which is made if there is none."""
        settings = settings | ({"partition": {"name": "dirichlet", "alpha": self.skew}} if self.skew else {})
        key = {"task": self.task, "seeds": [seed], **settings}
        lines = map(json.loads, self.cache.read_text().splitlines() if self.cache.exists() else ())
        if (found := next((line for line in lines if line["key"] == key), None)) is None:
            found = {"key": key, **make(settings, seed)}
            self.cache.parent.mkdir(parents=True, exist_ok=True)
            with self.cache.open("a") as file:
                file.write(json.dumps(found) + "\n")
            print(json.dumps(found), file=sys.stderr)
        return found

    def _add_decay(self, settings: Settings) -> Settings:
        return ({"optimizer.weight_decay": DECAY / settings[LR]} if self.task == "text" else {}) | settings

    def _train_in_lab(self, settings: Settings, seed: int) -> Settings:
        """Train on real processes, whose steps are padded by sleep, over links that are slower by the same factor."""
        scale, line = STEP_S / settings["least_gradient_s"], settings.get("clock.node_rate_bit_s")
        matrix = [[rate and f"{rate * scale:.0f}bit" for rate in row] for row in settings.get("clock.rates", ())]
        keys = {key: value for key, value in self._add_decay(settings).items() if not key.startswith("clock.")}
        keys |= {"seeds": [seed], "transport.timeout_s": 600}
        with TemporaryDirectory() as folder:
            lab = [
                "--netlab",
                str(settings["nodes"]),
                "--rate",
                f"{line * scale:.0f}bit" if line else json.dumps(matrix),
            ]
            command = [sys.executable, "-m", "decentral", "train", f"streaming_{self.task}", "--out", folder, *lab]
            subprocess.run(
                [*command, *(f"--set={key}={json.dumps(value)}" for key, value in keys.items())],
                check=True,
                stdout=sys.stderr,
            )
            last = decentral.RunResult(folder).evaluations[-1]
        steps_s = max(last.free_run.seconds) if last.free_run else last.seconds
        return {"loss": last.test_loss, "seconds": last.seconds, "steps_s": steps_s}

    def _simulate(self, settings: Settings, seed: int) -> dict[str, float]:
        with TemporaryDirectory() as folder, redirect_stderr(StringIO()):
            try:
                run = decentral.simulate(
                    f"streaming_{self.task}", out=folder, seeds=[seed], **self._add_decay(settings)
                )
            except DivergedError:
                return {"loss": inf, "seconds": 0.0}
        return {"loss": run.evaluations[-1].test_loss or inf, "seconds": run.evaluations[-1].seconds}

    def measure_limit(self, steps: int, seed: int) -> float:
        """Return the loss of all-reduce after so many steps, with the best of three rates."""
        fixed = {"algorithm": "allreduce", "rounds": steps, "clock.node_rate_bit_s": None}
        best = tune(lambda trial: self.run(fixed | trial, 0), {LR: LIMIT_LR[self.task][steps]}, 3)
        return self.run(fixed | best, seed)

    def measure(self, method: Method, network: Network, values: Settings, seed: int) -> tuple[float, float]:
        """Return the merged model's test loss, and the time in steps with the last merge."""
        settings, used = self.plan(method, network, values)
        return self.run(settings, seed), used

    def plan(self, method: Method, network: Network, values: Settings) -> tuple[Settings, float]:
        """Return the settings of a run, and its time in steps with the last merge."""
        nodes, merge = len(network.lines), network.merge_steps
        groups = {"groups": network.groups} if method.fits_groups else {}
        settings = {"algorithm": method.algorithm | groups, "nodes": nodes}
        if method.fits_groups and network.edges:
            settings["topology"] = {"name": "edges", "edges": network.edges}
        settings |= {} if method.has_inner_momentum else NO_MOMENTUM[self.task]
        if every := values.get(EVERY):
            times = {steps: steps + (steps - 1) // every * merge for steps in range(1, STEPS + 1)}
            steps = max(steps for steps, time in times.items() if time <= STEPS)
            # A ring would wait for the slowest link; on these lines it takes as long as the best use of all links.
            line = compute_rate(self.task, merge * nodes / (2 * (nodes - 1)))
            settings, used = settings | {"rounds": steps, "clock.node_rate_bit_s": line}, times[steps]
        else:
            settings, used = settings | {"clock.rates": network.build_rates(self.task)}, STEPS
        return settings | values, used + network.last_merge_steps

    def compute_efficiency(self, loss: float, used: float, seed: int) -> float:
        limit = {steps: self.measure_limit(steps, seed) for steps in LIMIT_LR[self.task]}
        return interpolate_steps(limit, loss) / used if isfinite(loss) else 0.0

    def choose_values(self, method: Method, network: Network) -> Settings:
        """Tune a method in virtual time."""
        start = method.start(self.task, network)
        if method.trials == 1:
            return start
        return tune(lambda trial: self.measure(method, network, trial, 0)[0], start, method.trials)

    def confirm(self, method: Method, network: Network, seed: int, step_s: float) -> Iterator[str]:
        """Run a tuned method once in the network lab, and yield the cells of its row."""
        settings, used = self.plan(method, network, self.choose_values(method, network))
        real, virtual = (
            self.look_up(settings | {"least_gradient_s": step_s}, seed, self._train_in_lab),
            self.run(settings, seed),
        )
        yield from (f"{real['loss']:.3f}", f"{real['steps_s']:.0f}", f"{real['seconds']:.0f}")
        yield f"{self.compute_efficiency(real['loss'], real['seconds'] / step_s, seed):.2f}"
        yield f"{virtual:.3f}, {self.compute_efficiency(virtual, used, seed):.2f}"

    def describe(self, method: Method, network: Network, seeds: list[int]) -> Iterator[str]:
        """Tune a method, and yield the cells of its row."""
        best = self.choose_values(method, network)
        runs = [self.measure(method, network, best, seed) for seed in seeds]
        found = [self.compute_efficiency(*run, seed) for run, seed in zip(runs, seeds, strict=True)]
        mean = geometric_mean(found) if all(found) else 0.0
        yield ", ".join(f"{key.rpartition('.')[2]} {value}" for key, value in best.items())
        yield " ".join(f"{loss:.3f}" for loss, _ in runs)
        yield " ".join(f"{each:.2f}" for each in found)
        yield f"{mean:.3f}"
        yield f"{mean * runs[0][1] / (runs[0][1] - network.last_merge_steps):.3f}"


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    for option, names in (("--tasks", PARAMETERS), ("--networks", NETWORKS), ("--methods", METHODS)):
        parser.add_argument(option, nargs="+", choices=list(names), default=list(names))
    parser.add_argument("--seeds", nargs="+", type=int, default=list(SEEDS))
    parser.add_argument("--cache", type=Path, default=Path("runs/streaming-study.jsonl"), help="a line for each run")
    parser.add_argument("--skew", type=float, metavar="ALPHA", help="deal the images by Dirichlet(ALPHA)")
    parser.add_argument("--bits", type=lambda text: text if text == "auto" else int(text), help="of streams; 16")
    parser.add_argument("--lab", type=float, metavar="STEP_S", help="run the first seed on real processes (root)")
    asked = parser.parse_args()
    virtual = "tuned | test loss | efficiency | mean | with a free last merge"
    real = "test loss | seconds of steps | with the merge | efficiency | in virtual time"
    print(f"| task | network | method | {real if asked.lab else virtual} |")
    print("|---" * 8 + "|")
    for network, task, method in product(asked.networks, asked.tasks, asked.methods):
        study, chosen = Study(task, asked.cache, asked.skew), METHODS[method]
        if asked.bits and method.startswith("streaming"):
            chosen = replace(chosen, algorithm=chosen.algorithm | {"bits": asked.bits})
        case = chosen, NETWORKS[network]
        cells = study.confirm(*case, asked.seeds[0], asked.lab) if asked.lab else study.describe(*case, asked.seeds)
        print("|", " | ".join([task, network, method, *cells]), "|", flush=True)


if __name__ == "__main__":
    main()
