"""What `decentral join` refuses, of a job that is a store in this process; and settings that are refused with it."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from decentral.algorithms import DSGD
from decentral.config.loading import load_experiment
from decentral.experiment.launching.running_job import JOB_FILE, announce_job
from decentral.experiment.results.run_folder import create_run_folder
from decentral.experiment.run import experiment_digest
from decentral.runtime.coordination.ending import Fate
from decentral.runtime.launch.process_settings import use_environment
from decentral.runtime.launch.rendezvous.admission import publish_experiment
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.supervision.places import announce_start
from decentral.runtime.survival.protocol.liveness import announce_linked
from decentral.runtime.transport.secret import SECRET_VARIABLE
from tests.cli.conftest import Command
from tests.support.job_secrets import OTHER_SECRET, SECRET


@contextmanager
def running(file: Path, *more: str) -> Iterator[JobStore]:
    with use_environment({SECRET_VARIABLE: SECRET}):
        job, overrides = JobStore.keep("", 30), ["transport.survive=true", *more]
        publish_experiment(job.store, experiment_digest(load_experiment(file, overrides).experiment))
    announce_start(job.store, range(4))
    for rank in range(4):
        announce_linked(job.store, rank)
    folder = create_run_folder(file.with_name("run"), "")
    with closing(job), use_environment({SECRET_VARIABLE: ""}), announce_job(job, folder, file, overrides, [], SECRET):
        yield job


def refuse(decentral: Command, *options: str) -> str:
    result = decentral("join", "run", *options)
    assert result.code == 2, result.err
    return result.line


def test_only_a_missing_node_with_the_secret_and_the_experiment_joins(decentral: Command, small: Path) -> None:
    with running(small) as job:
        assert refuse(decentral, "--node", "1").startswith("node 1 is alive")
        assert refuse(decentral, "--node", "4").startswith("--node 4: no such node; the job has nodes 0 to 3")
        assert refuse(decentral).startswith("all 4 nodes of the job have a process")
        with use_environment({SECRET_VARIABLE: OTHER_SECRET}):
            assert "a different secret than the job" in refuse(decentral)
        assert job.endpoint.refusals == 1
        small.write_text(small.read_text().replace("rounds: 12", "rounds: 13"))
        assert "reads a different experiment" in refuse(decentral)


def test_a_job_that_is_over_is_not_joined(decentral: Command, small: Path) -> None:
    assert refuse(decentral).startswith("run is not a run folder")
    file = small.with_name("run") / JOB_FILE
    with running(small) as job:
        left_by_a_kill = file.read_text()
        job.open_ending().report_exit(0, Fate.FINISHED)
        assert refuse(decentral).startswith("the job in run has ended; ")
    assert refuse(decentral).startswith("the job in run has ended, or runs without transport.survive")
    file.write_text(left_by_a_kill.replace('"id": "', '"id": "earlier'))
    with use_environment({SECRET_VARIABLE: SECRET}):
        assert refuse(decentral).startswith("the job in run has ended, or does not answer at 127.0.0.1:")
    file.write_text("{")
    assert "was not written by decentral" in refuse(decentral)


def test_a_method_that_rules_it_out_is_not_joined(
    decentral: Command, small: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DSGD, "can_rejoin", False)
    with running(small, "algorithm=dsgd"):
        assert "nodes of dsgd cannot rejoin" in refuse(decentral)


@pytest.mark.parametrize(
    ("transport", "line"),
    [
        ("{vacant: [1]}", "vacant nodes without survive"),
        ("{survive: true, vacant: [0]}", "an integer, at least 1"),
        ("{survive: true, vacant: [4]}", "required: different nodes from 1 to 3"),
        ("{survive: true, name: nccl}", "`survive` does not support nccl, which stops at the first failure; use auto"),
    ],
)
def test_settings_are_refused_before_the_start(decentral: Command, small: Path, transport: str, line: str) -> None:
    result = decentral("train", str(small), "-s", f"transport={transport}")
    assert result.code == 2
    assert line in result.line
