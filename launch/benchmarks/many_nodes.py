"""The simulator's time per node and step, with and without `vectorize`.

python -m launch.benchmarks.many_nodes CHECKOUT [CASE ...]

The column "earlier" times the code in CHECKOUT without `vectorize`; pass `.` if you have no other version to compare.
The programs take turns, each in its own process. Times are medians, without start-up and evaluations.
docs/results/overhead.md has a summary.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

REPEATS = 3
ROOT = Path(__file__).parents[2]

COMMON = {"algorithm": "dsgd", "topology": "ring", "diagnostics": [], "evaluate_every": 10**6}
LINEAR = COMMON | {"nodes": 64, "rounds": 300, "data": "digits", "model": "linear", "batch_size": 1}
FEW = LINEAR | {"nodes": 16}
LINES = {"clock": {"gradient_s": 0.01, "rate_bit_s": None, "rates": [2e6] * 16, "latency_s": 0}, "topology": "auto"}
SCHEDULE = {"fragments_per_step": 1, "delay": 1}
TOP_K = {"name": "choco", "consensus_step": 0.1, "compression": {"name": "top-k", "fraction": 0.1}}
TRANSFORMER = {
    "data": {"name": "gcide", "context": 32},
    "model": {"name": "gpt", "width": 48, "heads": 2, "layers": 2},
    "optimizer": {"name": "adamw", "lr": 0.01, "betas": [0.9, 0.95], "weight_decay": 0.1},
    "max_grad_norm": 1.0,
    "topology": "one_peer_exponential",
}
STREAMING = {"name": "streaming", "outer_momentum": "auto"}
CASES: dict[str, dict[str, Any]] = {
    "linear-64": LINEAR,
    "linear-640": LINEAR | {"nodes": 640, "rounds": 30},
    "linear-64-batch-16": LINEAR | {"batch_size": 16, "rounds": 100},
    "mnist-64": LINEAR | {"data": "mnist-5k", "rounds": 100},
    "mnist-640": LINEAR | {"data": "mnist-5k", "rounds": 10, "nodes": 640},
    "transformer-32": LINEAR | TRANSFORMER | {"nodes": 32, "rounds": 60},
    "choco-16": FEW | {"algorithm": TOP_K},
    "scheduled-streams-16": FEW | LINES | {"algorithm": STREAMING | {"schedule": SCHEDULE}, "rounds": 100},
    "free-streams-16": FEW | LINES | {"algorithm": STREAMING, "rounds": 100},
}

WORKER = """
import json, sys, time, warnings
import decentral
from decentral.experiment.run import simulate
from decentral.experiment.preparation.prepared_run import prepare_main_method

warnings.simplefilter("ignore")
for line in sys.stdin:
    prepared = prepare_main_method(decentral.load(json.loads(line)).experiment)
    rows, times = [], []
    simulate(prepared, lambda row: (rows.append(row), times.append(time.perf_counter())))
    print(json.dumps([times[-1] - times[0], rows[-1].seconds, rows[-1].test_loss]), flush=True)
"""


class Program:
    """A process that simulates experiments with the package of a checkout."""

    def __init__(self, checkout: Path, folder: str, settings: dict[str, Any]) -> None:
        environment = os.environ | {"PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.process = subprocess.Popen([sys.executable, "-c", WORKER], cwd=folder, env=environment, **pipes)
        self._settings = settings

    def _run(self, experiment: dict[str, Any]) -> list[float]:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        print(json.dumps(experiment | self._settings), file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def time_step(self, experiment: dict[str, Any]) -> tuple[float, float]:
        """Return the microseconds of one node's step, and the last test loss."""
        wall_s, training_s, loss = self._run(experiment)
        if "clock" in experiment:  # the run's own seconds are virtual
            training_s = wall_s - self._run(experiment | {"rounds": 1})[0]
        return 1e6 * training_s / (experiment["rounds"] * experiment["nodes"]), loss


def main(earlier: Path, names: list[str]) -> None:
    with TemporaryDirectory() as folder:
        programs = [Program(earlier, folder, {}), *(Program(ROOT, folder, {"vectorize": on}) for on in (False, True))]
        print("| case | earlier, µs | node by node, µs | vectorized, µs | earlier over vectorized | test losses |")
        for name in names or CASES:
            runs = [[program.time_step(CASES[name]) for program in programs] for _ in range(REPEATS)]
            times = [median(time for time, _ in column) for column in zip(*runs, strict=True)]
            losses = " ".join(f"{loss:.6f}" for _, loss in runs[-1])
            cells = " | ".join(f"{time:,.0f}" for time in times)
            print(f"| {name} | {cells} | {times[0] / times[2]:.1f} | {losses} |", flush=True)
        for program in programs:
            program.process.communicate()


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), sys.argv[2:])
