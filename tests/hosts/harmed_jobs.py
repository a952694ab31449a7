"""A job in which two hosts have accidents."""

import signal
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from random import Random
from time import sleep

from tests.hosts.accidents import SCRIPT, Job
from tests.hosts.jobs import PATIENCE_S

HOSTS = 5
Accident = Callable[[Job, int, int], None]
"""Harms a host, and returns once that trains again; the second host is one that is not harmed."""


def spoil(kind: str) -> Accident:
    def accident(job: Job, host: int, _: int) -> None:
        returns = job.commands[host].output.count("rejoined with")
        job.harm(host, kind)
        job.commands[host].wait_for(rf"(?s)(.*?rejoined with){{{returns + 1}}}", PATIENCE_S)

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


def harm_two_hosts(job: Job, kinds: Sequence[str], random: Random, steps: int) -> None:
    """Give two hosts an accident each, and wait until both have made some steps after it."""
    *victims, other = random.sample(range(HOSTS), 3)

    def run(kind: str, host: int) -> None:
        ACCIDENTS[kind](job, host, other)
        job.train_on([host], steps)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(run, kinds, victims))
