"""`decentral status` shows a running job, by an address or by its run folder."""

import json
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from decentral.config import Transport
from decentral.experiment.launching import status_file as job_status
from decentral.runtime.coordination.reports import Activity, Report, Reports
from decentral.runtime.health import status
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.supervision.status_service import ask_status
from decentral.runtime.launch.world import World
from tests.cli.conftest import Command
from tests.hosts.jobs import wait_until
from tests.integrations.loop.launchers import start
from tests.support.job_secrets import OTHER_SECRET, SECRET

TRAINING = Report(
    "here", 1, Activity.TRAINING, 0.1, 90, job_step=100, steps_per_s=20.0, neighbors=[1], lost_neighbors=[2]
)
TRAINING = replace(TRAINING, pass_steps=5.0, pass_limit="link")


def write_reports(store: object) -> None:
    reports = Reports(store, 0, 3)  # type: ignore[arg-type]
    reports.announce_run()
    reports.write(0, TRAINING)
    reports.write(1, replace(TRAINING, job_step=None, pass_steps=None, pass_limit=None, waiting_share=0.8))


def test_a_member_tells_the_nodes(decentral: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECENTRAL_SECRET", SECRET)
    with closing(JobStore.keep("", 5.0)) as job:
        assert decentral("status", str(job.address)).out == "the job is running, but no node has started training yet\n"
        write_reports(job.store)
        wait_until(lambda: any(node["host"] for node in ask_status(job.address)["nodes"][1:]))
        monkeypatch.setattr(status, "SILENT_S", 1e9)
        rows = [line.split() for line in decentral("status", str(job.address)).out.splitlines()][-3:]
        assert [row[:5] + row[7:] for row in rows[:2]] == [
            ["0", "here", "training", "100", "20", "1/2", "0.25", "s", "link"],
            ["1", "here", "training", "90", "20", "1/2", "-", "neighbors"],
        ]
        assert rows[2][:3] == ["2", "-", "vacant"]
        monkeypatch.setattr(status, "SILENT_S", -1)
        nodes = json.loads(decentral("status", str(job.address), "--json").out)["nodes"]
        assert [node["state"] for node in nodes] == ["silent", "silent", "vacant"]
        assert nodes[0].keys() == nodes[2].keys()
        assert job.mesh.cards.keys() == {job.endpoint.id}  # who asks does not join
        monkeypatch.setenv("DECENTRAL_SECRET", OTHER_SECRET)
        refused = decentral("status", str(job.address))
        assert (refused.code, "a different secret than the job" in refused.line) == (2, True)
    over = decentral("status", str(job.address))
    assert (over.code, over.line.startswith(f"found no job at {job.address} (connection refused)")) == (2, True)


def test_a_job_without_survive_keeps_its_status_in_its_folder(
    decentral: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert decentral("status", str(tmp_path)).line.startswith(f"found '{tmp_path}'; required: HOST:PORT")
    monkeypatch.setattr(job_status, "REPORT_EVERY_S", 0.01)
    (tmp_path / "started.json").touch()
    write_reports((world := World.single_rank(Transport())).store)
    with job_status.publish_status(world, tmp_path):
        wait_until((tmp_path / job_status.STATUS_FILE).exists)
        assert json.loads(decentral("status", str(tmp_path), "--json").out)["nodes"][0]["step"] == 100
    over = decentral("status", str(tmp_path))
    assert (over.code, over.line.startswith("no job is running in")) == (2, True)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("survive", ["true", "false"])
def test_the_folder_of_a_running_experiment_shows_its_steps(decentral: Command, tmp_path: Path, survive: str) -> None:
    job = {"nodes": 2, "rounds": 10**6, "data": "digits", "model": "linear", "least_gradient_s": 0.02}
    (tmp_path / "job.yaml").write_text(json.dumps(job | {"algorithm": "dsgd", "topology": "ring"}))
    words = ("train", "job.yaml", "--out", "run", "-s", f"transport.survive={survive}")

    def read_speeds() -> list[float]:
        nodes = json.loads(decentral("status", str(tmp_path / "run"), "--json").out).get("nodes", [])
        return [node["steps_per_s"] for node in nodes if node["steps_per_s"]]

    with start(tmp_path, sys.executable, "-m", "decentral", *words):
        wait_until(lambda: len(read_speeds()) == 2)
        assert all(1 < speed <= 51 for speed in read_speeds())
