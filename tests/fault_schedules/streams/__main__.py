"""Run fault schedules of streams, from a fresh seed by default; print the command that replays one that fails."""

import argparse
import gc
import sys
import time
import traceback
from collections import Counter
from collections.abc import Sequence

import torch

from tests.fault_schedules.streams.run import run_schedule
from tests.fault_schedules.streams.schedule import draw_schedule

COMMAND = "python -m tests.fault_schedules.streams"
COUNT = 10_000


def parse_seeds(arguments: Sequence[str]) -> range:
    """Return the seed of each schedule."""
    parser = argparse.ArgumentParser(COMMAND, description=__doc__)
    parser.add_argument("count", nargs="?", type=int, help=f"number of schedules; {COUNT}, or 1 with --seed")
    parser.add_argument("--seed", type=int, help="the first seed")
    given = parser.parse_args(arguments)
    first = time.time_ns() // 1000 if given.seed is None else given.seed
    count = given.count if given.count is not None else COUNT if given.seed is None else 1
    if count < 1 or first < 0:
        parser.error(f"found {count} schedules from seed {first}; required: at least one, from seed 0 or higher")
    return range(first, first + count)


def main(arguments: Sequence[str]) -> int:
    """Return the exit code. An interrupt ends the run with the counts so far."""
    seeds, write = parse_seeds(arguments), sys.stdout.write
    counts, began_s, done, failed = Counter[str](), time.process_time(), 0, 0
    if len(seeds) == 1:
        write(draw_schedule(seeds[0]).describe() + "\n")
    for seed in seeds:
        try:
            counts += run_schedule(seed)
        except KeyboardInterrupt:
            break
        except Exception as error:  # noqa: BLE001  every failure is reported with its seed
            failed += 1
            write(traceback.format_exc() * (len(seeds) == 1))
            write(f"{type(error).__name__}: {error}\n    {COMMAND} --seed {seed}\n")
            sys.stdout.flush()
        done += 1
    write(", ".join(f"{kind}: {count}" for kind, count in sorted(counts.items())) + "\n")
    write(f"{done} schedules from seed {seeds[0]} in {time.process_time() - began_s:.0f} s of CPU, {failed} failed\n")
    return int(bool(failed) or done < len(seeds))


if __name__ == "__main__":
    torch.set_num_threads(1)
    gc.freeze()  # or each collection walks through all of torch
    sys.exit(main(sys.argv[1:]))
