"""`decentral.simulate`, `train` and `speedup`: the runs of the command line, from Python's own values."""

import logging
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

import decentral
from decentral.cli.main import app
from tests.experiment.report.conftest import blank_curves as blank_curves

SMALL: dict[str, Any] = {
    "nodes": 4,
    "rounds": 12,
    "evaluate_every": 4,
    "data": "digits",
    "model": {"name": "mlp", "hidden": [16]},
    "optimizer": {"lr": 0.2},
    "algorithm": "dsgd",
    "topology": "ring",
}


@pytest.fixture(autouse=True)
def _own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def build_model(width: int = 8) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))


@dataclass(frozen=True, kw_only=True)
class Alone(decentral.Algorithm):
    """Each node trains for itself."""

    async def step(self, state: decentral.State, peer: decentral.Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        return loss


def test_a_simulated_run_has_curves_models_and_a_graph() -> None:
    run = decentral.simulate(SMALL, rounds=8)
    assert run.curves["round"].tolist() == [0, 4, 8]
    assert run.curves["node_accuracy"].shape == (3, 4)
    np.testing.assert_array_equal(run.curves["accuracy"], [one.accuracy for one in run.evaluations])
    assert run.graph is not None
    np.testing.assert_allclose(run.graph.matrix().sum(axis=1), 1)
    model = run.model(2)
    for name, tensor in load_file(run.folder / "models" / "node-2.safetensors").items():
        assert torch.equal(model.state_dict()[name], tensor)
    assert not model.training
    assert f"accuracy {run.curves['accuracy'][-1]:.4f}" in repr(run)


def test_the_command_line_repeats_a_run_from_python(tmp_path: Path) -> None:
    """The settings are in the run folder, with the folder in which relative paths start."""
    run = decentral.simulate(SMALL, rounds=2, out="first", **{"optimizer.lr": 0.1})
    assert app(["simulate", "first/experiment.json", "--out", "again"], standalone_mode=False) is None
    for node in range(4):
        first, again = (Path(folder) / "models" / f"node-{node}.safetensors" for folder in ("first", "again"))
        assert first.read_bytes() == again.read_bytes()
    assert run.settings["root"] == str(tmp_path)


def test_functions_classes_and_graphs_stand_for_their_names() -> None:
    graph = nx.Graph([(0, 1), (1, 2), (2, 3)])
    run = decentral.simulate(SMALL, rounds=2, model={"name": build_model, "width": 5}, algorithm=Alone, topology=graph)
    assert run.curves["bytes_per_node"][-1] == 0
    assert run.model().state_dict()["1.weight"].shape == (5, 64)
    assert run.graph is not None
    assert nx.utils.graphs_equal(nx.Graph(run.graph.networkx.edges), graph)
    mixed = decentral.simulate(SMALL, rounds=1, topology={"name": nx.complete_graph(4), "weights": "uniform"})
    assert mixed.graph is not None
    np.testing.assert_allclose(mixed.graph.matrix(), 1 / 4)


@pytest.mark.parametrize(
    ("settings", "line"),
    [
        ({"round": 3}, "round=3: round: unknown key; did you mean 'rounds'?"),
        ({"rounds": 0}, "rounds=0: rounds: found 0; required: an integer, at least 1"),
        ({"model": lambda: None}, "required: a function or class at the top level"),
        ({"topology": nx.Graph([(0, 1), (2, 3)])}, "the given graph"),
        ({"out": "a", "resume": "b"}, "found out='a' with resume"),
    ],
)
def test_bad_input_gets_one_line(settings: dict[str, Any], line: str) -> None:
    with pytest.raises(decentral.ConfigError) as caught:
        decentral.simulate(SMALL, **settings)
    assert line in str(caught.value)
    assert "\n" not in str(caught.value)
    assert not Path("runs").exists() or not any(Path("runs").iterdir())


def test_an_interrupt_keeps_what_was_recorded(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("decentral.experiment.report.progress.RunProgress.__call__", _interrupt_after_round_4)
    with pytest.raises(KeyboardInterrupt):
        decentral.simulate(SMALL, out="run")
    assert "decentral.RunResult('run') has the evaluations recorded so far" in capsys.readouterr().err
    assert decentral.RunResult("run").curves["round"].tolist() == [0, 4]
    monkeypatch.undo()


def _interrupt_after_round_4(progress: object, name: str, evaluation: Any) -> None:
    if getattr(evaluation, "round", 0) == 4:
        raise KeyboardInterrupt


def test_a_run_resumes_from_its_checkpoint() -> None:
    whole = decentral.simulate(SMALL, rounds=8, out="whole")
    decentral.simulate(SMALL, rounds=4, checkpoint={"every": 4}, out="half")
    resumed = decentral.simulate(SMALL, rounds=8, resume="half")
    np.testing.assert_array_equal(resumed.curves["accuracy"], whole.curves["accuracy"])


@pytest.mark.usefixtures("blank_curves")
def test_a_comparison_has_a_table_and_all_runs() -> None:
    methods = {"compare": [{"topology": "complete"}], "baselines": [], "diagnostics": []}
    compared = decentral.speedup(SMALL | methods, simulated=True, seeds=[0, 1], rounds=2)
    assert [len(runs) for runs in compared.runs.values()] == [2, 2]
    table = compared.to_pandas()
    assert list(table.index) == [name for name in table.index if name in compared.runs]
    assert table["final_accuracy"].notna().all()
    assert "dsgd complete" in repr(compared)
    assert "<td>dsgd complete</td>" in compared._repr_html_()
    assert compared.write_report().is_file()
    with pytest.raises(decentral.ConfigError, match=r"no curve 'acuracy'; there are round, "):
        compared.plot("acuracy")


@pytest.mark.long
@pytest.mark.processes
def test_real_processes_give_the_same_models(tmp_path: Path) -> None:
    (tmp_path / "built_here.py").write_text(
        "from torch import nn\n\ndef build():\n    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))\n"
    )
    trained, simulated = (
        run(SMALL, nodes=2, rounds=4, model="built_here:build") for run in (decentral.train, decentral.simulate)
    )
    for name, tensor in simulated.model(1).state_dict().items():
        assert torch.equal(trained.model(1).state_dict()[name], tensor)


def describe_process() -> list[object]:
    handlers = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1)]
    return [handlers, logging.root.manager.disable, dict(os.environ), threading.enumerate(), torch.get_num_threads()]


@pytest.mark.long
@pytest.mark.processes
def test_jobs_run_from_any_thread_and_leave_the_process_as_it_was() -> None:
    """torch's launcher needs the main thread, replaces its signal handlers, and is silenced by `logging.disable`."""
    settings = {**SMALL, "nodes": 2, "rounds": 4, "checkpoint": {"every": 4}}
    decentral.simulate(settings, out="run")
    before = describe_process()
    with ThreadPoolExecutor(1) as thread:
        compared = thread.submit(decentral.speedup, settings, baselines=[]).result()
    resumed = decentral.train(settings, rounds=8, resume="run")
    assert describe_process() == before
    assert resumed.curves["round"].tolist() == [0, 4, 8]
    assert (compared.folder / "report.html").is_file()


@pytest.mark.long
@pytest.mark.processes
def test_a_failure_of_the_job_becomes_its_error(tmp_path: Path) -> None:
    with pytest.raises(decentral.ConfigError, match="digts"):
        decentral.train(SMALL, data="digts")
    with pytest.raises(decentral.ConfigError, match="no module 'nowhere'"):
        decentral.train(SMALL, model="nowhere:build")
    assert not any((tmp_path / "runs").iterdir())


SCRIPT = """
import sys, decentral
def build(): ...
try:
    decentral.train({settings}, model=build)
except decentral.ConfigError as error:
    print(error)
print("training", flush=True)
try:
    decentral.train({settings}, rounds=10**9, out="run")
except KeyboardInterrupt:
    print("interrupted")
"""


@pytest.mark.processes
@pytest.mark.long
def test_an_interrupt_ends_all_processes_of_a_script(tmp_path: Path) -> None:
    script = SCRIPT.format(settings={**SMALL, "nodes": 2})
    process = subprocess.Popen(
        [sys.executable, "-c", script], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env={**os.environ}
    )
    assert process.stdout is not None
    assert process.stderr is not None
    assert "a function or class defined in this notebook or script" in process.stdout.readline()
    assert process.stdout.readline() == "training\n"
    while "round 0" not in process.stderr.readline():
        assert process.poll() is None
    process.send_signal(signal.SIGINT)
    assert process.communicate(timeout=60)[0] == "interrupted\n"
    assert process.returncode == 0
    assert decentral.RunResult(tmp_path / "run").curves["round"][0] == 0


def test_a_refused_folder_keeps_the_settings_of_its_run() -> None:
    decentral.simulate(SMALL, out="run", rounds=1)
    settings = Path("run/experiment.json").read_text()
    with pytest.raises(decentral.ConfigError, match="is not empty"):
        decentral.simulate(SMALL, out="run", rounds=4)
    assert Path("run/experiment.json").read_text() == settings
