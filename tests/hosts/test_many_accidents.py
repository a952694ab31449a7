"""Ten minutes of accidents on five hosts, two at a time, beside the same job without any; `pytest -s` shows figures."""

import signal
import sys
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, groupby, pairwise
from random import Random
from statistics import median
from time import monotonic, sleep

import pytest

from tests.hosts.accidents import SCRIPT, Job
from tests.hosts.jobs import PATIENCE_S, CreateHosts

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]

HOSTS, EPOCHS, STEPS = 5, 30, 200
LAST_ACCIDENT_STEP = 0.85 * EPOCHS * STEPS
"""After it, hosts have the time to come back."""
Accident = Callable[[Job, int, int], None]
"""Harms a host, and returns once that trains again; the second host is one that is not harmed."""


def spoil(kind: str) -> Accident:
    def accident(job: Job, host: int, _: int) -> None:
        returns = job.commands[host].output.count("is back")
        job.harm(host, kind)
        job.commands[host].wait_for(rf"(?s)(.*?is back){{{returns + 1}}}", PATIENCE_S)

    return accident


def trouble(kind: str) -> Accident:
    def accident(job: Job, host: int, other: int) -> None:
        job.harm(host, kind)
        assert job.commands[host].wait(PATIENCE_S) != 0
        (job.hosts.get_disk(host) / "checkpoint.new").unlink(missing_ok=True)
        job.start(host, through=other)

    return accident


def lose_disk(job: Job, host: int, other: int) -> None:
    job.hosts.kill(host)
    (job.hosts.get_disk(host) / "checkpoint.pt").unlink(missing_ok=True)
    job.start(host, through=other)


def change_script(job: Job, host: int, other: int) -> None:
    job.hosts.kill(host)
    (script := job.hosts.get_disk(host) / "train.py").write_text(SCRIPT.replace("+ SHIFT)", "+ 1)"))
    assert job.start(host, through=other).wait(PATIENCE_S) == 2
    script.write_text(SCRIPT)
    job.start(host, through=other)


def fall_asleep(job: Job, host: int, _: int) -> None:
    job.hosts.unplug(host)
    job.signal_all(host, signal.SIGSTOP)
    sleep(SLEEP_S)
    job.hosts.plug(host)
    job.signal_all(host, signal.SIGCONT)


SLEEP_S = 15
ACCIDENTS: dict[str, Accident] = {
    **{kind: spoil(kind) for kind in ("spike", "weights")},
    **{kind: trouble(kind) for kind in ("Ctrl-C", "full disk", "memory")},
    "lost disk": lose_disk,
    "changed script": change_script,
    "sleep": fall_asleep,
}


def measure_goodput(job: Job, step_s: float, asleep_s: float = 0.0) -> float:
    """Return the time in steps over that from each process's first step to its last."""
    steps, living_s = 0, -asleep_s
    for host in range(HOSTS):
        for _, rows in groupby(job.read(host, "steps"), key=lambda row: row["process"]):
            times_s = [row["time_s"] for row in rows]
            steps += len(times_s) - 1
            living_s += times_s[-1] - times_s[0]
    return steps * step_s / living_s


def test_the_job_ends_with_one_good_model(create_hosts: CreateHosts) -> None:
    calm, job = (Job(create_hosts(HOSTS), EPOCHS=EPOCHS, STEPS=STEPS, STEP_S=0.1).start_all() for _ in range(2))
    random, counts, began_s = Random(0), Counter[str](), monotonic()
    kinds = cycle([kind for _ in range(5) for kind in random.sample([*ACCIDENTS], len(ACCIDENTS))])

    def run(kind: str, host: int, other: int) -> None:
        ACCIDENTS[kind](job, host, other)
        job.train_on([host], 60)

    while max(job.read(host, "steps")[-1]["step"] for host in range(HOSTS)) < LAST_ACCIDENT_STEP:
        *victims, other = random.sample(range(HOSTS), 3)
        pair = [next(kinds) for _ in victims]
        counts.update(pair)
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(run, pair, victims, [other] * 2))
    accuracies = [each.finish(range(HOSTS))["accuracy"] for each in (calm, job)]
    step_s = median(later["time_s"] - row["time_s"] for row, later in pairwise(calm.read(0, "steps")))
    goodputs = [measure_goodput(calm, step_s), measure_goodput(job, step_s, SLEEP_S * counts["sleep"])]
    sys.stdout.write(f"{monotonic() - began_s:.0f} s with {dict(counts)}\n")
    sys.stdout.write(f"without and with accidents: accuracy {accuracies}, goodput {goodputs}\n")
    assert counts.keys() == ACCIDENTS.keys()
    assert not any("left out" in command.output for command in calm.commands.values())
    assert accuracies[1] > accuracies[0] - 0.01
    assert goodputs[1] > 0.85
