"""Failures on hosts of the network lab: `python -m launch.benchmarks.failures power|steps|accidents`, as root.

`power` kills each host in turn, `steps` corrupts one gradient or the weights, and `accidents` injects many kinds of
faults. tests/hosts runs smaller jobs of the same kinds. docs/results/failures.md has a table.
"""

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle, groupby, pairwise
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from time import monotonic

from tests.hosts.accidents import Job
from tests.hosts.bad_steps import train_with_bad_step
from tests.hosts.harmed_jobs import ACCIDENTS, HOSTS, SLEEP_S, harm_two_hosts
from tests.hosts.hosts import Hosts
from tests.hosts.lost_hosts import lose_each_host

EPOCHS, STEPS, RATE = 30, 200, 0.02
LAST_ACCIDENT_STEP = 0.85 * EPOCHS * STEPS
"""After it, hosts have the time to come back."""


@contextmanager
def create_hosts(count: int) -> Iterator[Hosts]:
    with TemporaryDirectory() as folder, Hosts(count, Path(folder)) as hosts:
        yield hosts


def measure_losses_of_power() -> None:
    for method in ("DSGD", "Streaming"):
        with create_hosts(5) as hosts:
            last, calm, pause_s = lose_each_host(hosts, method, 1200)
        accuracies = f"accuracy {last['accuracy']:.4f}, undisturbed {calm['accuracy']:.4f}"
        print(f"{method}: longest pause {pause_s:.2f} s, {accuracies}")
        assert last["accuracy"] >= calm["accuracy"] - 0.005


def measure_bad_steps() -> None:
    with create_hosts(4) as hosts:
        losses = [train_with_bad_step(hosts, kind) for kind in ("nothing", "spike", "weights")]
    print(f"test losses without a fault, with a gradient spike, and with corrupt weights: {losses}")
    assert max(losses) < 1.1 * losses[0]


def measure_goodput(job: Job, step_s: float, asleep_s: float = 0.0) -> float:
    """Return the time in steps over that from each process's first step to its last."""
    steps, living_s = 0, -asleep_s
    for host in range(HOSTS):
        for _, rows in groupby(job.read(host, "steps"), key=lambda row: row["process"]):
            times_s = [row["time_s"] for row in rows]
            steps += len(times_s) - 1
            living_s += times_s[-1] - times_s[0]
    return steps * step_s / living_s


def measure_many_accidents() -> None:
    size = {"EPOCHS": EPOCHS, "STEPS": STEPS, "STEP_S": 0.1, "RATE": RATE}
    with create_hosts(HOSTS) as calm_hosts, create_hosts(HOSTS) as hosts:
        calm, job = (Job(each, **size).start_all() for each in (calm_hosts, hosts))
        random, counts, began_s = Random(0), Counter[str](), monotonic()
        kinds = cycle([kind for _ in range(5) for kind in random.sample([*ACCIDENTS], len(ACCIDENTS))])
        while max(job.read(host, "steps")[-1]["step"] for host in range(HOSTS)) < LAST_ACCIDENT_STEP:
            counts.update(pair := [next(kinds), next(kinds)])
            harm_two_hosts(job, pair, random, 60)
        accuracies = [each.finish(range(HOSTS))["accuracy"] for each in (calm, job)]
        step_s = median(later["time_s"] - row["time_s"] for row, later in pairwise(calm.read(0, "steps")))
        goodputs = [measure_goodput(calm, step_s), measure_goodput(job, step_s, SLEEP_S * counts["sleep"])]
        print(f"{monotonic() - began_s:.0f} s with {dict(counts)}")
        print(f"without and with faults: accuracy {accuracies}, goodput {goodputs}")
        assert not any("evicted" in command.output for command in calm.commands.values())
    assert counts.keys() == ACCIDENTS.keys()
    assert accuracies[1] > accuracies[0] - 0.01
    assert goodputs[1] > 0.85


MEASUREMENTS = {"power": measure_losses_of_power, "steps": measure_bad_steps, "accidents": measure_many_accidents}

if __name__ == "__main__":
    for name in sys.argv[1:] or MEASUREMENTS:
        MEASUREMENTS[name]()
