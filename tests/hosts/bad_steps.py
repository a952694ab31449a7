"""A job in which one node takes a bad step."""

from tests.hosts.accidents import Job
from tests.hosts.hosts import Hosts


def train_with_bad_step(hosts: Hosts, kind: str) -> float:
    """Return the test loss of a new job of four hosts, of which one has an accident of this kind, or `nothing`."""
    for host in range(4):
        hosts.erase(host)
    job = Job(hosts, EPOCHS=2, STEPS=250, STEP_S=0.05, RATE=0.02).start_all()
    job.train_on(range(4), 142)
    job.harm(2, kind)
    loss: float = job.finish(range(4))["loss"]
    told = [command.output.count("times as large as any recent one") for command in job.commands.values()]
    assert told == [kind != "nothing"] * 4
    assert max(row["largest"] for host in (0, 1, 3) for row in job.read(host, "steps")) < 10
    return loss
