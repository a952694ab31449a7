"""How long a simulation in virtual time takes for 1,000 nodes of about 100 steps each, with an event log.

`python -m launch.benchmarks.free_run_seconds` takes minutes. The model is linear with 20 parameters, the graph is a
torus, step times are log-normal, and every tenth node is ten times slower. For each method, it prints the CPU seconds
of this single-threaded process, the wall seconds, the logged events, and the mean steps per node.
"""

import argparse
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter, process_time
from typing import Any

import torch

from decentral.algorithms import ASYNCHRONOUS_METHODS
from decentral.experiment.run import simulate
from tests.algorithms.contract.small_experiments import prepared

EXPERIMENT: dict[str, Any] = {
    "data": {"name": "quadratics", "dimension": 20},
    "model": {"name": "linear", "bias": False},
    "topology": "torus",
    "optimizer": {"lr": 0.05},
    "diagnostics": [],
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--steps", type=int, default=100, help="of a node of mean speed")
    parser.add_argument("--algorithm", nargs="*", default=["swift", "ad-psgd", "async-gradient-push", "dsgd"])
    asked = parser.parse_args()
    torch.set_num_threads(1)
    speeds = [0.1 if node % 10 == 0 else 0.01 for node in range(asked.nodes)]
    clock = {"gradient_s": speeds, "varies": {"name": "log-normal"}, "log": True}
    run = {"nodes": asked.nodes, "rounds": asked.steps, "evaluate_every": asked.steps}
    span = {"duration_s": 0.01 * asked.steps, "evaluate_every_s": 0.01 * asked.steps}
    for algorithm in asked.algorithm:
        timed = {"clock": clock} | (span if algorithm in ASYNCHRONOUS_METHODS else {})
        with TemporaryDirectory() as folder:
            ready, _ = prepared(Path(folder), EXPERIMENT, run, timed, {"algorithm": algorithm})
            seen: list[Any] = []
            began, cpu = perf_counter(), process_time()
            simulate(ready, seen.append, folder=Path(folder))
            cpu_s, wall_s = process_time() - cpu, perf_counter() - began
            events = (Path(folder) / "events.jsonl").read_bytes().count(b"\n")
        took = f"{cpu_s:6.1f} s CPU {wall_s:6.1f} s wall {events:8} events"
        print(f"{algorithm:20} {took}, {seen[-1].round} steps", flush=True)


if __name__ == "__main__":
    main()
