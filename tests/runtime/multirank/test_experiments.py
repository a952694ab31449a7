"""Experiments with nodes of two ranks. Their oracle is the simulator, whose nodes have no ranks."""

import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

import decentral
from decentral.errors import ConfigError
from tests.algorithms.laws.methods import build_settings
from tests.hosts.jobs import wait_until
from tests.integrations.loop.launchers import PATIENCE_S, run
from tests.integrations.loop.launchers import start as start_command
from tests.integrations.trainers.ranks import run_python
from tests.runtime.multirank.experiment_cases import TWO_BY_TWO

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]
DECENTRAL = sys.executable, "-m", "decentral"
TORCHRUN = sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", 4, "-m", "decentral"


def test_an_experiment_has_the_numbers_of_the_simulator_and_resumes(tmp_path: Path) -> None:
    run_python(tmp_path, "-m", "tests.runtime.multirank.experiment_cases", "trains_with_adam_and_clipping")


@pytest.mark.long
def test_every_method_has_them_or_is_refused(tmp_path: Path) -> None:
    run_python(tmp_path, "-m", "tests.runtime.multirank.experiment_cases", "trains_with_every_method")


def write_experiment(folder: Path, name: str = "streaming", **settings: Any) -> None:
    slow = {"rounds": 100, "least_gradient_s": 0.1, "checkpoint": {"every": 20}, "optimizer": {"lr": 0.1}}
    slow["evaluate_every"] = 50
    (folder / "e.yaml").write_text(yaml.safe_dump(build_settings(name, **TWO_BY_TWO | slow | settings)))


def list_ranks(folder: Path) -> dict[int, int]:
    """Return the ids of the processes that train in a folder, by rank."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            variables = dict(each.split("=", 1) for each in (process / "environ").read_text().split("\0")[:-1])
            is_gate = b"store_gate" in (process / "cmdline").read_bytes()  # which has the variables of rank 0
            if (process / "cwd").resolve() == folder.resolve() and "DECENTRAL_STARTED_BY" in variables and not is_gate:
                found[int(variables["RANK"])] = int(process.name)
        except (OSError, KeyError, ValueError):
            continue
    return found


def wait_for_checkpoint(job: Any, folder: Path) -> None:
    wait_until(lambda: job.poll() is not None or any(folder.glob("run/checkpoints/*/manifest.json")))
    assert job.poll() is None, (folder / "log").read_text()


def check_end(folder: Path) -> None:
    curves = decentral.RunResult(folder / "run").curves
    assert curves["round"][-1] >= 100
    assert curves["accuracy"][-1] > 0.7
    assert sorted(path.name for path in folder.glob("run/models/node-*")) == [f"node-{n}.safetensors" for n in (0, 1)]


@pytest.mark.long
@pytest.mark.parametrize(("name", "launcher"), [("streaming", DECENTRAL), ("dsgd", TORCHRUN)], ids=["own", "torchrun"])
def test_sigterm_ends_all_ranks_with_a_checkpoint(name: str, launcher: Any, tmp_path: Path) -> None:
    write_experiment(tmp_path, name, topology="auto" if name == "streaming" else "ring")
    with start_command(tmp_path, *launcher, "train", "e.yaml", "--out", "run") as job:
        wait_for_checkpoint(job, tmp_path)
        job.terminate()
        assert job.wait(PATIENCE_S)
    log = (tmp_path / "log").read_text()
    assert log.count("--resume run") == 1, log
    assert "waited for the node's other ranks" not in log
    code, log = run(tmp_path, *DECENTRAL, "simulate", "e.yaml", "-s", "clock.gradient_s=1", "--resume", "run")
    assert code == 2, log
    code, log = run(tmp_path, *launcher, "train", "e.yaml", "--resume", "run")
    assert code == 0, log
    check_end(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "launcher", "victim", "restarts"),
    [("streaming", DECENTRAL, 3, 1), ("dsgd", TORCHRUN, 0, 1), ("streaming", DECENTRAL, 1, 0)],
    ids=["own", "torchrun", "join"],
)
def test_a_node_that_loses_a_rank_returns(name: str, launcher: Any, victim: int, restarts: int, tmp_path: Path) -> None:
    pace = {"least_gradient_s": 0.4, "checkpoint": {"every": 10}}
    write_experiment(tmp_path, name, **pace, transport={"survive": True, "restarts": restarts})
    with start_command(tmp_path, *launcher, "train", "e.yaml", "--out", "run") as job:
        wait_for_checkpoint(job, tmp_path)
        os.kill(list_ranks(tmp_path)[victim], signal.SIGKILL)
        if not restarts:
            wait_until(
                lambda: "it can rejoin with" in (tmp_path / "log").read_text() and len(list_ranks(tmp_path)) == 2
            )
            (other := tmp_path / "other").mkdir()
            code, told = run(other, *DECENTRAL, "join", tmp_path / "run")
            assert code == 0, told
        assert job.wait(PATIENCE_S) == 0, (tmp_path / "log").read_text()
    log = (tmp_path / "log").read_text() + ("" if restarts else told)
    assert log.count(f"node {victim // 2} rejoined") == 1, log
    assert "Traceback" not in log
    check_end(tmp_path)


@pytest.mark.long
def test_sigterm_to_one_node_lets_the_other_go_on(tmp_path: Path) -> None:
    write_experiment(tmp_path, rounds=70, transport={"survive": True, "timeout_s": 600})
    with start_command(tmp_path, *DECENTRAL, "train", "e.yaml", "--out", "run") as job:
        wait_for_checkpoint(job, tmp_path)
        processes = list_ranks(tmp_path)
        for rank in (2, 3):
            os.kill(processes[rank], signal.SIGTERM)
        assert job.wait(PATIENCE_S) == 0, (tmp_path / "log").read_text()
    assert decentral.RunResult(tmp_path / "run").curves["round"][-1] >= 70


@pytest.mark.filterwarnings("ignore:streaming (steps|is asynchronous)")
def test_explain_and_launch_count_nodes_and_ranks(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    from decentral.cli.explain import explain
    from decentral.cli.launch import launch

    write_experiment(tmp_path, ranks_per_node=1)
    file, documents = tmp_path / "e.yaml", []
    for ranks in (1, 8):
        explain(file, [f"ranks_per_node={ranks}"], "100mbit", None, "1s", "1e9", json=True)
        documents.append(json.loads(capsys.readouterr().out))
    alone, divided = (each["passes"]["methods"][0] for each in documents)
    assert alone["limit"] == divided["limit"] == "link"
    for key in ("pass_steps", "main_memory_bytes"):
        assert divided[key] == pytest.approx(alone[key], rel=0.1)
    assert "--nnodes 2 --nproc-per-node 8" in documents[1]["launch"][1]
    for options in ({"ranks_per_node": "host", "ranks_per_host": 8}, {"ranks_per_node": "8"}):
        launch(file, "torchrun", dry_run=True, **options)
        script = capsys.readouterr().out
        assert "16 ranks, 8 per node of the graph, 8 per host on 2 hosts" in script
        assert "--nnodes 2 --nproc-per-node 8" in script
    with pytest.raises(ConfigError, match="found --ranks-per-host 4 for nodes of 8 ranks; give a multiple"):
        launch(file, "torchrun", ranks_per_host=4, ranks_per_node="8", dry_run=True)


@pytest.mark.parametrize(
    ("settings", "nproc", "line"),
    [
        ({"ranks_per_node": "host"}, None, 'found "host" without a launcher; give the number'),
        ({}, 2, "--nproc 2 for nodes: 2 of 2 ranks each; use --nproc 4"),
        ({"algorithm": "mcgd"}, None, "the ranks of a node must compute together"),
    ],
)
def test_a_mistake_is_named_before_ranks_start(settings: Any, nproc: int | None, line: str, tmp_path: Path) -> None:
    from decentral.experiment.launching.train import train_experiment

    write_experiment(tmp_path, **settings)
    with pytest.raises(ConfigError, match=line):
        train_experiment(tmp_path / "e.yaml", out=tmp_path / "run", nproc=nproc)
    assert not (tmp_path / "run").exists()
