"""`decentral supervise --join` on one machine: what it refuses, and a job of one rank that two join at once."""

import json
from pathlib import Path

import pytest

from decentral.runtime.launch.process_settings import use_environment
from decentral.runtime.launch.rendezvous.admission import publish_experiment
from tests.cli.conftest import Command
from tests.cli.paced_jobs import DECENTRAL, Jobs, jobs  # noqa: F401  a fixture
from tests.hosts.streaming_script import SCRIPT
from tests.runtime.transport.tcp.endpoints import open_job
from tests.support.job_secrets import OTHER_SECRET, SECRET
from tests.support.ports import find_port


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_two_scripts_join_at_once_and_all_end_with_one_model(jobs: Jobs) -> None:  # noqa: F811
    (jobs.folder / "train.py").write_text(SCRIPT)
    port, variables = find_port(), {"DECENTRAL_SECRET": SECRET, "MAX_NODES": "4", "STEPS": "200", "EPOCHS": "1"}
    variables |= {"STEP_S": "0.5", "RATE": "0.1"}

    def count_living(node: int) -> str:
        path = jobs.folder / f"steps-{node}"
        return path.read_text().split("\n")[-2].split()[1] if path.exists() and "\n" in path.read_text() else ""

    commands = [jobs.start(*DECENTRAL, "supervise", "--nproc", "1", "train.py", DECENTRAL_PORT=port, **variables)]
    jobs.wait_until(lambda: count_living(0) == "0")
    join = (*DECENTRAL, "supervise", "--join", f"localhost:{port}", "train.py")
    commands += [jobs.start(*join, **variables) for _ in range(2)]
    jobs.wait_until(lambda: {*map(count_living, range(3))} == {"2"})
    (jobs.folder / "hurry").touch()
    assert [command.wait() for command in commands] == [0, 0, 0], jobs.log
    (result,) = {(jobs.folder / f"result-{node}").read_text() for node in range(3)}
    loss, rate = json.loads(result)
    assert loss < 1.0  # from 2.3
    assert rate == pytest.approx(0.01)


def test_a_newcomer_is_told_what_is_wrong(decentral: Command) -> None:
    def refuse(*words: str) -> str:
        done = decentral(*words)
        assert done.code == 2, done.err
        return done.line

    Path("train.py").touch()
    with use_environment({"DECENTRAL_SECRET": SECRET}), open_job() as (job,):
        publish_experiment(job.store, 7)
        assert "required: HOST:PORT" in refuse("supervise", "--join", "localhost", "train.py")
        assert "(unknown host)" in refuse("supervise", "--join", "a..b:29400", "train.py")
        line = refuse("supervise", "--join", str(job.address), "train.py")
        assert line.endswith(f"runs an experiment, not a script; join it with `decentral join {job.address}`")
        with use_environment({"DECENTRAL_SECRET": OTHER_SECRET}):
            assert "a different secret than the job" in refuse("join", str(job.address))
        with use_environment({"DECENTRAL_SECRET": ""}):
            assert "it has no secret, but the job has one" in refuse("join", str(job.address))
        job.close()
        assert refuse("join", str(job.address)).startswith(f"found no job at {job.address} (connection refused)")
