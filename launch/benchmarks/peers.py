"""decentral against torchft and hivemind in the network lab: `python -m launch.benchmarks.peers --help`, as root.

All run the same training loop, and the other two are installed into separate environments. Finished runs are not
repeated. Times exclude start-up and the final average. Goodput is the steps taken, including those that a library
discards, divided by the steps that fit into the run. docs/results/fine-tuning.md has a summary.
"""

import json
import signal
import sys
import time
from argparse import ArgumentParser
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from math import inf, isfinite
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import numpy as np
import torch

from decentral.config.loading import load_experiment
from decentral.experiment.comparison.search import Settings, search
from decentral.experiment.results.paired_ratio import compare_pairs
from decentral.experiment.results.tuning import Candidate
from decentral.experiment.tasks.task import build_task
from launch.benchmarks.cluster import Cluster, keep, open_cluster, read_kept
from launch.benchmarks.peers_rank import HOSTS, STEP_S, build_model

NETWORKS = {"equal links": [5, 5, 5, 5], "one slow link": [20, 20, 20, 0.5]}  # Mbit/s of each host's line
TARGET, LONGEST_S, EVALUATE_EVERY_S, HELD_OUT = 0.48, 90.0, 0.5, 5000
TRIALS, SEEDS = 8, range(1, 7)
KILL_AT_S, KILLS_END_S = 10.0, 45.0
STARTS: dict[str, dict[str, Settings]] = {  # the settings from which the trials begin
    "equal links": {
        "decentral": {"lr": 0.05},
        "torchft": {"lr": 0.15, "outer_lr": 1.0, "every": 12, "outer_momentum": 0.7, "overlap": 0.4},
        "hivemind": {"lr": 0.02, "pause_s": 3.0, "bits": 16},
    },
    "one slow link": {
        "decentral": {"lr": 0.05},
        "torchft": {"lr": 0.15, "outer_lr": 1.0, "every": 75, "outer_momentum": 0.7, "overlap": 0.5},
        "hivemind": {"lr": 0.02, "pause_s": 3.0, "bits": 16},
    },
}


class Kill(NamedTuple):
    """All processes of a host get SIGKILL, and are started again so much later."""

    host: int
    down_s: float


KILLS = {"the last host": Kill(HOSTS - 1, 5.0), "the first host": Kill(0, 5.0), "the first, for ever": Kill(0, 1e6)}


class Run(NamedTuple):
    """What was measured: the loss of the mean of the living hosts' models by seconds, and when each host stepped."""

    losses: list[tuple[float, float]]
    steps: list[list[float]]

    @property
    def seconds(self) -> float:
        return self.losses[-1][0]

    @property
    def arrived_s(self) -> float | None:
        return next((seconds for seconds, loss in self.losses if loss <= TARGET), None)

    @property
    def steps_per_s(self) -> float:
        """Of the mean host, a dead one included."""
        return sum(map(len, self.steps)) / HOSTS / self.seconds

    def find_pause(self, kill: Kill) -> float:
        """Return the longest time without a step at a host that was not killed."""
        others = [times for host, times in enumerate(self.steps) if host != kill.host]
        return max(np.diff([0, *times, self.seconds]).max() for times in others)


@cache
def load_samples() -> dict[str, tuple[torch.Tensor, torch.Tensor]]:
    data = build_task(load_experiment(Path("situation_slow_links")).experiment, 0).data
    inputs, targets = data.train_inputs.flatten(1), data.train_targets
    return {
        "train": (inputs[HELD_OUT:], targets[HELD_OUT:]),
        "validation": (inputs[:HELD_OUT], targets[:HELD_OUT]),
        "test": (data.test_inputs.flatten(1), data.test_targets),
    }


def evaluate(cluster: Cluster, split: str) -> float:
    """Return the loss of the mean of the models that the hosts have now."""
    paths = [cluster.locate(host, "model") for host in cluster.living]
    if not (vectors := [np.fromfile(path, np.float32) for path in paths if path.exists()]):
        return inf
    model = build_model()
    torch.nn.utils.vector_to_parameters(torch.from_numpy(np.mean(vectors, 0)), model.parameters())
    inputs, targets = load_samples()[split]
    with torch.no_grad():
        return torch.nn.functional.cross_entropy(model(inputs), targets).item()


def kill_host(cluster: Cluster, host: int) -> None:
    """Kill a host, and remove its model, which must not be evaluated when the host starts again."""
    cluster.kill(host)
    cluster.locate(host, "model").unlink(missing_ok=True)


def observe(cluster: Cluster, split: str, kill: Kill | None, longest_s: float) -> Run:
    """Let the hosts train until the target, or with a kill to the end."""
    inputs, targets = load_samples()["train"]
    began_s = cluster.start_all([(inputs[host::HOSTS].clone(), targets[host::HOSTS].clone()) for host in range(HOSTS)])
    losses = [(0.0, inf)]
    events = [] if kill is None else [(KILL_AT_S, kill_host), (KILL_AT_S + kill.down_s, Cluster.start)]
    while losses[-1][0] < longest_s and (kill or losses[-1][1] > TARGET):
        time.sleep(EVALUATE_EVERY_S - (time.monotonic() - began_s) % EVALUATE_EVERY_S)
        losses.append((round(time.monotonic() - began_s, 2), evaluate(cluster, split)))
        if kill is None:
            cluster.check()
        elif events and losses[-1][0] >= events[0][0]:
            _, act = events.pop(0)
            act(cluster, kill.host)
    return Run(losses, cluster.read_steps(began_s, losses[-1][0]))


@dataclass(frozen=True)
class Study:
    """The runs on one network; `folder` has the environments, a line for each run, and the output of the last one."""

    folder: Path
    network: str

    def run(
        self, program: str, settings: Settings, seed: int, kill: Kill | None = None, longest_s: float = LONGEST_S
    ) -> Run:
        """Return a run of this or an earlier call; those of seed 0 are judged on training samples that are held out."""
        kept = self.folder / "runs.jsonl"
        key = json.dumps([NETWORKS[self.network], program, settings, seed, kill], sort_keys=True)
        if (found := read_kept(kept, key)) is not None:
            return Run(*found)
        job = {"program": program, "settings": settings, "seed": seed, "survive": kill is not None}
        log = self.folder / f"{self.network}.log"
        with open_cluster("launch.benchmarks.peers_rank", job, NETWORKS[self.network], log) as cluster:
            run = observe(cluster, "test" if seed else "validation", kill, longest_s)
        keep(kept, key, run)
        print(f"{key}: loss {run.losses[-1][1]:.3f} after {run.seconds} s", file=sys.stderr, flush=True)
        return run

    def tune(self, program: str) -> Settings:
        found = search(partial(self._try, program), STARTS[self.network][program], TRIALS)
        return {"lr": found.lr, **found.options}

    def _try(self, program: str, settings: Settings, best: Candidate | None) -> Candidate:
        run = self.run(program, settings, 0, longest_s=(best and best.seconds_to_target) or LONGEST_S)
        loss, options = run.losses[-1][1], {key: value for key, value in settings.items() if key != "lr"}
        found = {"loss": loss if isfinite(loss) else None, "seconds_to_target": run.arrived_s}
        return Candidate(lr=settings["lr"], options=options, accuracy=None, failure=None, **found)


def describe(values: Sequence[float | None], digits: int = 1) -> str:
    known = [inf if value is None else value for value in values]
    low, middle, high = (f"{pick(known):.{digits}f}".replace("inf", "never") for pick in (min, median, max))
    return f"{middle} ({low}\N{EN DASH}{high})"


def compare_speeds(study: Study, chosen: dict[str, Settings]) -> Iterator[list[Any]]:
    """Yield a row for each program, from runs in turns."""
    by_seed = [{name: study.run(name, settings, seed) for name, settings in chosen.items()} for seed in SEEDS]
    for name, settings in chosen.items():
        own, ours = ([runs[each].arrived_s for runs in by_seed] for each in (name, "decentral"))
        ratio = compare_pairs(ours, own)
        gain = "" if name == "decentral" else f"{ratio.median:.2f} ({ratio.low:.2f}\N{EN DASH}{ratio.high:.2f})"
        steps = median(runs[name].steps_per_s for runs in by_seed)
        yield [study.network, name, json.dumps(settings).replace('"', "")[1:-1], f"{steps:.1f}", describe(own), gain]


def compare_kills(study: Study, chosen: dict[str, Settings]) -> Iterator[list[Any]]:
    """Yield a row for each kill and program."""
    for title, kill in KILLS.items():
        for name, settings in chosen.items():
            run = study.run(name, settings, SEEDS[0], kill, KILLS_END_S)
            back_s = next((each for each in run.steps[kill.host] if each > KILL_AT_S + kill.down_s), None)
            back = "" if back_s is None else f"{back_s - KILL_AT_S - kill.down_s:.1f}"
            loss = median(loss for _, loss in run.losses[-10:])
            yield [title, name, f"{run.steps_per_s * STEP_S:.2f}", f"{run.find_pause(kill):.1f}", back, f"{loss:.3f}"]


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--networks", nargs="+", choices=list(NETWORKS), default=list(NETWORKS))
    parser.add_argument("--runs", type=Path, default=Path("runs/peers"), help="folder for environments and results")
    asked = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that `kill` ends the lab and its hosts too
    asked.runs.mkdir(parents=True, exist_ok=True)
    torch.set_num_threads(1)
    for network in asked.networks:
        study = Study(asked.runs.resolve(), network)
        chosen = {program: study.tune(program) for program in STARTS[network]}
        rows = [*compare_speeds(study, chosen), *(compare_kills(study, chosen) if network == "equal links" else ())]
        print("\n".join(f"| {' | '.join(row)} |" for row in rows), flush=True)


if __name__ == "__main__":
    main()
