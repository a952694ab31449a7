"""Whole sweeps, whose cells are processes: one that fails, going on, and ending."""

import os
import signal
import sys
from pathlib import Path

import pytest
import yaml

import decentral
from tests.cli.conftest import Command
from tests.experiment.sweep.base_file import BASE
from tests.hosts.jobs import wait_until
from tests.integrations.loop.launchers import PATIENCE_S, start

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]
SWEEP = BASE | {"baselines": [], "clock": {}, "topology": "./graph.py"}
GRAPH = """\
import os, networkx
def build(nodes):
    if nodes == 3 and os.path.exists("broken"):
        raise ValueError("no graph of three")
    return networkx.path_graph(nodes)
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "graph.py").write_text(GRAPH)
    (tmp_path / "e.yaml").write_text(yaml.safe_dump(SWEEP))
    return tmp_path / "e.yaml"


def test_a_sweep_outlives_a_cell_and_goes_on_with_it(decentral: Command, file: Path, tmp_path: Path) -> None:
    (tmp_path / "broken").touch()
    sweep = "sweep", file.name, "--simulated", "--vary", "nodes=3,2", "-s", "regularizers=wasserstein"
    first = decentral(*sweep, "--out", "run", "--json")
    assert first.code == 2
    assert "[2/2, " in first.err
    assert "1 of 2 cells failed" in first.err
    assert "gradients are computed node by node, since `regularizers`" in first.err  # a sweep tries to vectorize
    assert "no graph of three" in (tmp_path / "run" / "report.html").read_text()
    assert "has a sweep; continue it with --resume run" in decentral(*sweep, "--out", "run").err
    (finished,) = tmp_path.glob("run/logs/nodes=2-*.log")
    before = finished.stat().st_mtime_ns
    (tmp_path / "broken").unlink()
    assert decentral(*sweep, "--out", "run", "--cell", "0", "--no-report").code == 0
    again = decentral(*sweep, "--resume", "run", "--json")
    assert (again.code, again.json["missing"], finished.stat().st_mtime_ns) == (0, {}, before)
    assert [row["nodes"] for row in again.json["rows"]] == [3, 2]


def test_a_method_that_does_not_fit_a_graph_says_so_and_the_others_run(decentral: Command, file: Path) -> None:
    methods = "-s", "algorithm=d2", "-s", "compare=[{algorithm: dsgd}]", "-s", "nodes=4", "-s", "optimizer={lr: 0.1}"
    sweep = "sweep", file.name, "--simulated", "--vary", "topology=ring,base_k", *methods, "--out", "run"
    assert decentral(*sweep, "--cell", "0", "--no-report").code == 0
    rows = decentral(*sweep, "--cell", "1", "--json").json["rows"]
    found = {(row["topology"], row["method"]): (bool(row["seeds"]), row["does_not_apply"][-17:]) for row in rows}
    assert found.pop(("base_k", "d2")) == (False, "which support one")
    assert found == dict.fromkeys([("ring", "d2"), ("ring", "dsgd"), ("base_k", "dsgd")], (True, ""))
    assert "<span>does not apply</span>" in (file.parent / "run" / "report.html").read_text()


@pytest.mark.long
def test_changed_settings_run_again_and_real_processes_have_the_simulated_scores(file: Path, tmp_path: Path) -> None:
    vary = {"nodes": range(1, 3)}
    simulated = decentral.sweep(file, vary, simulated=True, out=tmp_path / "run").to_pandas()
    real = decentral.sweep(file, vary, resume=tmp_path / "run").to_pandas()
    assert [*real["final_accuracy"]] == [*simulated["final_accuracy"]]
    assert [*real["seconds"]] != [*simulated["seconds"]]


def list_cell_processes(folder: Path) -> list[int]:
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if (process / "cwd").resolve() == folder.resolve() and b"--cell" in (process / "cmdline").read_bytes():
                found.append(int(process.name))
        except OSError:
            continue
    return found


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_no_cell_outlives_its_sweep(number: int, file: Path, tmp_path: Path) -> None:
    endless = "--simulated", "--vary", "seed=0,1,2", "-s", "rounds=100000000", "--out", "run"
    with start(tmp_path, sys.executable, "-m", "decentral", "sweep", file.name, *endless) as job:
        wait_until(lambda: any(tmp_path.glob("run/cells/*/*/*/metrics.jsonl")))
        assert list_cell_processes(tmp_path)
        os.kill(job.pid, number)
        assert job.wait(PATIENCE_S)
        wait_until(lambda: not list_cell_processes(tmp_path))
    assert not any(tmp_path.glob("run/logs/*.json"))
