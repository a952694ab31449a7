"""`decentral bench startup`: the processor time of a tiny simulation, compared with the time of `import torch`."""

import os
import subprocess
import sys
from pathlib import Path
from resource import RUSAGE_CHILDREN, getrusage
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from decentral.errors import MissingEnvironmentError

EXPERIMENT = "{nodes: 4, rounds: 10, data: digits, model: linear, algorithm: dsgd, topology: ring}\n"


def bench_startup(repetitions: int) -> dict[str, Any]:
    """Run `import torch` and the simulation in turn, after one warm-up each, and return their processor seconds.

    Raises:
        MissingEnvironmentError: a program failed.
    """
    with TemporaryDirectory() as folder:
        file = Path(folder) / "tiny.yaml"
        file.write_text(EXPERIMENT)
        simulation = ["-m", "decentral", "simulate", str(file), "--out"]
        seconds: dict[str, list[float]] = {"import torch": [], "decentral simulate": []}
        for repetition in range(repetitions + 1):
            seconds["import torch"].append(_run(["-c", "import torch"]))
            seconds["decentral simulate"].append(_run([*simulation, f"{folder}/{repetition}"]))
    timed = {name: values[1:] for name, values in seconds.items()}  # without the warm-up
    rows = [
        {"name": name, "median_s": median(values), "min_s": min(values), "max_s": max(values)}
        for name, values in timed.items()
    ]
    ratios = [simulation_s / import_s for import_s, simulation_s in zip(*timed.values(), strict=True)]
    return {"repetitions": repetitions, "programs": rows, "ratio": median(ratios)}


def _run(arguments: list[str]) -> float:
    """Run Python with some arguments, and return its processor time."""
    # Installed packages have bytecode; without it, Python compiles each module again in every process.
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    before = getrusage(RUSAGE_CHILDREN)
    done = subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise MissingEnvironmentError(f"python {' '.join(arguments)} failed: {done.stderr.strip()[-500:]}")
    after = getrusage(RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
