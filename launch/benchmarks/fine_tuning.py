"""Fine-tune all of distilgpt2 on three hosts, one with a slow uplink. It needs root and Debian's dict-gcide.

    python -m launch.benchmarks.fine_tuning --help

It compares decentral with DDP, torchft and a single host, each at its best learning rate. Finished runs are not
repeated. docs/results/fine-tuning.md has the results.
"""

import gzip
import json
import signal
import sys
import time
from argparse import ArgumentParser
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import torch
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer

from launch.benchmarks.cluster import Cluster, keep, open_cluster, read_kept
from launch.benchmarks.fine_tuning_rank import SNAPSHOTS
from launch.benchmarks.fine_tuning_summaries import Summary, write_summaries

MODEL = "distilbert/distilgpt2"
TEXT = Path("/usr/share/dictd/gcide.dict.dz")
TEXT_BYTES = 8_000_000
TOKENS = 128  # of a sample, which is a host's minibatch
HELD_OUT = 32  # samples
LINES = (500, 500, 50)  # Mbit/s
KILLED = 1  # a host with a fast line
RATES = {"decentral": 4e-4, "torchft": 2e-4, "alone": 2e-4, "DDP": 4e-4}
"""Each program's best of three learning rates: this one, its half and its double."""
FACTORS = (0.5, 1, 2)
TORCHFT = {"outer_lr": 1.0, "outer_momentum": 0.7, "every": 26, "overlap": 0.5}
"""Its best outer step and overlap in `peers.py`. A fragment needs 35 s on the slow line, or 13 steps on two cores."""


class Curve(NamedTuple):
    """What was measured of some hosts that train one model.

    Attributes:
        losses: seconds and held-out loss of the mean of the living hosts' models.
        steps: for each host, when its steps ended.
        peak_bytes: the most resident memory of a living host's training process.
    """

    losses: list[tuple[float, float]]
    steps: list[list[float]]
    peak_bytes: int

    @property
    def final_loss(self) -> float:
        return self.losses[-1][1]


def load_pretrained() -> Any:
    return AutoModelForCausalLM.from_pretrained(MODEL).eval()


@dataclass
class Study:
    """The runs of one duration; `folder` has the model, the environments, a line for each run and the last output."""

    folder: Path
    seconds: float

    @cached_property
    def model(self) -> Any:
        """The model into which snapshots are loaded for their evaluation."""
        return load_pretrained()

    @cached_property
    def samples(self) -> Tensor:
        """`(n, TOKENS)` in random order; the first are held out."""
        with gzip.open(TEXT) as file:
            text = " ".join(file.read(TEXT_BYTES).decode(errors="replace").split())
        tokens = torch.tensor(AutoTokenizer.from_pretrained(MODEL)(text, verbose=False).input_ids)
        samples = tokens.unfold(0, TOKENS, TOKENS)
        return samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))]

    @cached_property
    def first_loss(self) -> float:
        """The held-out loss of the pretrained model."""
        return self._evaluate(load_pretrained())

    def run(self, program: str, rates: Sequence[float], kills: bool = False) -> list[Curve]:
        """Return the curve of a run with a learning rate for each host; of hosts that train alone, one for each."""
        kept = self.folder / "runs.jsonl"
        settings = {"rates": [*rates], "seconds": self.seconds} | (TORCHFT if program == "torchft" else {})
        key = json.dumps([LINES, program, settings, kills], sort_keys=True)
        if (found := read_kept(kept, key)) is not None:
            return [Curve(*curve) for curve in found]
        load_pretrained().save_pretrained(self.folder / "model")  # for the hosts, which reach no hub
        settings["model"] = str(self.folder / "model")
        job = {"program": program, "settings": settings, "seed": 0, "survive": program == "decentral"}
        hosts = range(len(LINES))
        with open_cluster("launch.benchmarks.fine_tuning_rank", job, LINES, self.folder / f"{program}.log") as cluster:
            steps = self._train(cluster, kills)
            groups = [[host] for host in hosts] if program == "alone" else [[*hosts]]
            curves = [self._build_curve(cluster, group, steps) for group in groups]
        keep(kept, key, curves)
        print(f"{key}: loss {', '.join(f'{curve.final_loss:.3f}' for curve in curves)}", file=sys.stderr, flush=True)
        return curves

    def _train(self, cluster: Cluster, kills: bool) -> list[list[float]]:
        """Let the hosts train until those that live have saved their last snapshot, and return their steps."""
        own_samples = [self.samples[HELD_OUT + host :: len(LINES)].clone() for host in range(len(LINES))]
        began_s = cluster.start_all(own_samples)
        while not all(cluster.locate(host, f"snapshot-{SNAPSHOTS}").exists() for host in cluster.living):
            time.sleep(0.5)
            cluster.check()
            if kills and KILLED in cluster.living and cluster.locate(KILLED, f"snapshot-{SNAPSHOTS // 2}").exists():
                cluster.kill(KILLED)
        for host in [*cluster.living]:
            cluster.kill(host)
        return cluster.read_steps(began_s, self.seconds)

    def _build_curve(self, cluster: Cluster, hosts: list[int], steps: list[list[float]]) -> Curve:
        losses = [(0.0, self.first_loss)]
        for number in range(1, SNAPSHOTS + 1):
            paths = [cluster.locate(host, f"snapshot-{number}") for host in hosts]
            snapshots = [torch.load(path, mmap=True) for path in paths if path.exists()]
            for index, parameter in enumerate(self.model.parameters()):
                parameter.detach().copy_(sum(snapshot["weights"][index] for snapshot in snapshots) / len(snapshots))
            losses.append((round(max(snapshot["seconds"] for snapshot in snapshots), 1), self._evaluate(self.model)))
        peak_bytes = max(snapshot["peak_bytes"] for snapshot in snapshots)
        return Curve(losses, [steps[host] for host in hosts], peak_bytes)

    @torch.no_grad()
    def _evaluate(self, model: Any) -> float:
        return mean(model(batch, labels=batch).loss.item() for batch in self.samples[:HELD_OUT].split(4))


def summarize(program: str, rate: float, curve: Curve, is_killed: bool = False) -> Summary:
    step_seconds = [later - earlier for times in curve.steps for earlier, later in pairwise(times)]
    return Summary(
        program=program,
        rate=rate,
        is_killed=is_killed,
        steps=[len(times) for times in curve.steps],
        longest_step_s=round(max(step_seconds, default=0), 1),
        peak_bytes=curve.peak_bytes,
        seconds=[seconds for seconds, _ in curve.losses],
        losses=[round(loss, 4) for _, loss in curve.losses],
    )


def compare(study: Study, programs: Sequence[str], tunes: bool, kills: bool) -> Iterator[Summary]:
    """Make the runs of some programs, and yield the summary of each. Hosts that train alone always try three rates."""
    for program in programs:
        rates = [RATES[program] * factor for factor in FACTORS if tunes or factor == 1 or program == "alone"]
        if program == "alone":
            curves = study.run(program, rates)
        else:
            curves = [study.run(program, [rate] * len(LINES))[0] for rate in rates]
        yield from (summarize(program, rate, curve) for rate, curve in zip(rates, curves, strict=True))
    if kills:
        (curve,) = study.run("decentral", [RATES["decentral"]] * len(LINES), kills=True)
        yield summarize("decentral", RATES["decentral"], curve, is_killed=True)


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--programs", nargs="+", choices=list(RATES), default=list(RATES))
    parser.add_argument("--tune", action="store_true", help="also run half and twice each learning rate")
    parser.add_argument("--kill", action="store_true", help="also kill a host of decentral halfway")
    parser.add_argument("--seconds", type=float, default=900.0, help="duration of each run")
    parser.add_argument("--runs", type=Path, default=Path("runs/fine-tuning"), help="folder for the results")
    parser.add_argument("--out", type=Path, help="a JSON file for the summaries of all runs")
    asked = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that `kill` ends the lab and its hosts too
    asked.runs.mkdir(parents=True, exist_ok=True)
    runs = []
    for run in compare(Study(asked.runs.resolve(), asked.seconds), asked.programs, asked.tune, asked.kill):
        print(run.format_row(), flush=True)
        runs.append(run)
    if asked.out:
        write_summaries(asked.out, runs)


if __name__ == "__main__":
    main()
