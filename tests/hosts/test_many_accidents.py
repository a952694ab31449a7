"""Every kind of accident on five hosts, two at a time."""

from random import Random

import pytest

from tests.hosts.accidents import Job
from tests.hosts.harmed_jobs import ACCIDENTS, HOSTS, harm_two_hosts
from tests.hosts.jobs import CreateHosts

pytestmark = [pytest.mark.long, pytest.mark.processes]


def test_the_job_ends_with_one_good_model(create_hosts: CreateHosts) -> None:
    job, random = Job(create_hosts(HOSTS), EPOCHS=30, STEPS=20, STEP_S=0.4).start_all(), Random(0)
    kinds = random.sample([*ACCIDENTS], len(ACCIDENTS))
    for pair in zip(kinds[::2], kinds[1::2], strict=True):
        harm_two_hosts(job, pair, random, 8)
    job.hosts.write("hurry", "")
    accuracy = job.finish(range(HOSTS))["accuracy"]
    calm = Job(create_hosts(HOSTS), EPOCHS=30, STEPS=20, STEP_S=0.02).start_all()
    assert accuracy > calm.finish(range(HOSTS))["accuracy"] - 0.01
