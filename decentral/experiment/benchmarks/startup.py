"""Processor time of a simulation of ten rounds, next to that of `import torch`."""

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
    """Start both programs in turn, once before they are timed, and return their times in seconds.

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
    rows = [
        {"name": name, "median_s": median(found[1:]), "min_s": min(found[1:]), "max_s": max(found[1:])}
        for name, found in seconds.items()
    ]
    ratios = [both / alone for alone, both in list(zip(*seconds.values(), strict=True))[1:]]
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
