"""Tune and compare the methods of every shipped experiment `situation_*`, and produce the tables and the plot.

docs/results/situations.json stores one cell per method and situation. The command measures only the cells that are
missing or whose settings have changed, and reuses finished runs in the `--runs` folder. Only `--check` detects changes
of the code: it names the cells whose loss has moved by more than their seeds differ. `--again` with a new `--runs`
folder then measures the stored cells again, without tuning.
"""

import sys
from argparse import ArgumentParser
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import get_context
from pathlib import Path

from launch.benchmarks.situations.cells import SITUATIONS, Cell, find_missing, keep, read_cells, select
from launch.benchmarks.situations.lab import IN_LAB, confirm
from launch.benchmarks.situations.runs import compare, compare_again, repeat
from launch.benchmarks.situations.table import METHODS, build_table, draw


def measure(situations: list[str], methods: list[str], runs: Path, jobs: int) -> None:
    """Measure the missing cells, and keep each situation as soon as it has finished."""
    missing = {name: [each for each in find_missing(name, read_cells()) if each in methods] for name in situations}
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        begun = {pool.submit(compare, name, own, runs): name for name, own in missing.items() if own}
        for done in as_completed(begun):
            keep(begun[done], done.result())


def measure_again(cells: list[Cell], runs: Path, jobs: int) -> None:
    """Measure cells with the settings that their trials chose, and keep each situation as soon as it has finished."""
    rows = {name: [*select(cells, name).values()] for name in SITUATIONS}
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        begun = {pool.submit(compare_again, name, own, runs): name for name, own in rows.items() if own}
        for done in as_completed(begun):
            keep(begun[done], done.result())


def check(cells: list[Cell], jobs: int) -> int:
    """Repeat one run of each cell; return how many losses have moved by more than the cell's seeds differ."""
    moved = 0
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        for cell, rows in zip(cells, pool.map(repeat, cells), strict=True):
            kept, found = cell["loss"], rows[-1].test_loss
            has_moved = found is None or abs(round(found, 4) - kept[0]) > max(kept) - min(kept)
            moved += has_moved
            losses = f"stored {kept[0]:.4f}, now {found or float('nan'):.4f}{'; measure it again' * has_moved}"
            print(f"{SITUATIONS[cell['situation']]}, {cell['method']}: {losses}", flush=True)
    return moved


def main() -> int:
    parser = ArgumentParser("python -m launch.benchmarks.situations", description=__doc__)
    parser.add_argument("--situations", nargs="*", choices=list(SITUATIONS), default=list(SITUATIONS))
    parser.add_argument("--methods", nargs="*", choices=list(METHODS), default=list(METHODS))
    parser.add_argument("--runs", type=Path, default=Path("runs/situations"), help="parent of the run folders")
    parser.add_argument("--jobs", type=int, default=2, help="parallel processes")
    instead = parser.add_mutually_exclusive_group()
    instead.add_argument("--check", action="store_true", help="only repeat one run of each stored cell")
    instead.add_argument("--again", action="store_true", help="only rerun the stored cells at all their seeds")
    instead.add_argument("--lab", action="store_true", help="only run six situations on real processes (as root)")
    asked = parser.parse_args()
    cells = [each for each in read_cells() if each["situation"] in asked.situations]
    chosen = [each for each in cells if each["method"] in asked.methods]
    if asked.check:
        return min(check(chosen, asked.jobs), 1)
    if asked.lab:
        for name in (name for name in asked.situations if name in IN_LAB):
            print(confirm(name, IN_LAB[name], asked.runs), flush=True)
        return 0
    if asked.again:
        measure_again(chosen, asked.runs, asked.jobs)
    else:
        measure(asked.situations, asked.methods, asked.runs, asked.jobs)
    cells = read_cells()
    draw(cells)
    print("\n".join(build_table(cells)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
