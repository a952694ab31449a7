"""Run fault schedules on all cores, from a fresh seed by default; print the command that replays one that fails."""

import argparse
import gc
import shlex
import sys
import time
import traceback
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from typing import NamedTuple

import torch

from tests.fault_schedules.jobs import run as jobs
from tests.fault_schedules.methods.catalog import choose_method, list_methods
from tests.fault_schedules.methods.run import run_schedule
from tests.fault_schedules.methods.schedule import draw_schedule
from tests.fault_schedules.streams import run as streams

COMMAND = "python -m tests.fault_schedules"
COUNT, CHUNK = 10_000, 25
OWN_SCHEDULES = {"jobs": jobs, "streams": streams}
"""Labels that stand for no single method: whole jobs, and the arithmetic of streams on very slow links."""


class Result(NamedTuple):
    counts: Counter[str]
    cpu_s: float
    error: str = ""
    details: str = ""


def check_seed(label: str, seed: int) -> Result:
    """Run one schedule, and catch its failure."""
    began = time.process_time()
    try:
        counts = OWN_SCHEDULES[label].run_schedule(seed) if label in OWN_SCHEDULES else run_schedule(label, seed)[0]
    except Exception as error:  # noqa: BLE001  every failure is reported with its seed
        return Result(
            Counter(), time.process_time() - began, f"{type(error).__name__}: {error}", traceback.format_exc()
        )
    return Result(counts, time.process_time() - began)


def describe_schedule(label: str, seed: int) -> str:
    if label in OWN_SCHEDULES:
        return OWN_SCHEDULES[label].draw_schedule(seed).describe()
    return draw_schedule(list_methods()[label], seed).describe()


def parse_runs(arguments: Sequence[str]) -> tuple[list[str], range]:
    """Return the method and the seed of each schedule."""
    parser = argparse.ArgumentParser(COMMAND, description=__doc__)
    parser.add_argument("count", nargs="?", type=int, help=f"number of schedules; {COUNT}, or 1 with --seed")
    parser.add_argument("--seed", type=int, help="the first seed")
    parser.add_argument(
        "--method",
        choices=[*OWN_SCHEDULES, *list_methods()],
        metavar="LABEL",
        help="jobs, streams or a method; by default a method for each seed",
    )
    given = parser.parse_args(arguments)
    first = time.time_ns() // 1000 if given.seed is None else given.seed
    count = given.count if given.count is not None else COUNT if given.seed is None else 1
    if count < 1 or first < 0:
        parser.error(f"found {count} schedules from seed {first}; required: at least one, from seed 0 or higher")
    seeds = range(first, first + count)
    return [given.method or choose_method(seed) for seed in seeds], seeds


def main(arguments: Sequence[str]) -> int:
    """Return the exit code."""
    (labels, seeds), began, write = parse_runs(arguments), time.monotonic(), sys.stdout.write
    if len(seeds) <= CHUNK:
        results = [*map(check_seed, labels, seeds)]
    else:
        gc.freeze()  # or each collection in a worker walks through all of torch
        with ProcessPoolExecutor(initializer=torch.set_num_threads, initargs=(1,)) as pool:
            results = [*pool.map(check_seed, labels, seeds, chunksize=CHUNK)]
    if len(seeds) == 1:
        write(f"{labels[0]}\n{describe_schedule(labels[0], seeds[0])}\n{results[0].details}")
    failed = [(label, seed, each.error) for label, seed, each in zip(labels, seeds, results, strict=True) if each.error]
    for label, seed, error in failed:
        write(f"{error}\n    {COMMAND} --seed {seed} --method {shlex.quote(label)}\n")
    counts = sum((each.counts for each in results), Counter[str]())
    write(", ".join(f"{kind}: {count}" for kind, count in sorted(counts.items())) + "\n")
    cpu_ms = 1000 * sum(each.cpu_s for each in results) / len(seeds)
    took = f"in {time.monotonic() - began:.0f} s ({cpu_ms:.0f} ms of CPU each)"
    write(f"{len(seeds)} schedules of {len({*labels})} settings from seed {seeds[0]} {took}, {len(failed)} failed\n")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
