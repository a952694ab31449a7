"""Real processes whose store stops answering and closes nothing, as when its host has lost power."""

import os
import signal
import sys

import pytest

from tests.cli.paced_jobs import TRAIN, Jobs, jobs  # noqa: F401  a fixture
from tests.support.forking.process_tree import find_process
from tests.support.ports import find_port

pytestmark = [pytest.mark.long, pytest.mark.processes]


@pytest.mark.parametrize("wire", ["shared-memory", "gloo"])
def test_nodes_drop_a_frozen_and_a_killed_neighbor_and_train_to_the_end(jobs: Jobs, wire: str) -> None:  # noqa: F811
    """A node that asked a late neighbor through the store would block in that call until TCP gives up."""
    where = {"WORLD_SIZE": "4", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": find_port()}
    settings = ["nodes=4", "topology=complete", f"transport={{name: {wire}, survive: true, timeout_s: 12}}"]
    command = (sys.executable, *TRAIN, *(word for setting in settings for word in ("-s", setting)))
    keeper, *_ = [jobs.start(*command, RANK=str(rank), **where) for rank in range(4)]
    frozen, _, _, killed = map(jobs.find, range(4))
    os.kill(find_process(keeper.pid), signal.SIGSTOP)
    os.kill(frozen, signal.SIGSTOP)
    os.kill(killed, signal.SIGKILL)
    (jobs.folder / "hurry").touch()
    jobs.wait_until(lambda: not jobs.list_ranks(1) and not jobs.list_ranks(2))
    assert sorted(path.stem for path in jobs.run.glob("models/*")) == ["node-1", "node-2"], jobs.log
    reasons = {(line.split()[2], line.rpartition(": ")[2]) for line in jobs.log.splitlines() if "was evicted" in line}
    assert reasons == {("0", "no answer"), ("3", "connection closed")}, jobs.log
    assert "Traceback" not in jobs.log
