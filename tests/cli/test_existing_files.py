"""No command replaces or deletes a user's file unasked, not even `export` and the commands with `-o`."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import decentral as package
from decentral.config import Transport
from decentral.errors import ConfigError
from decentral.integrations.loop.survival import last_model
from decentral.runtime.launch.world import World
from tests.cli.conftest import PARSER, Command

MINE = "my only copy"
TINY = "{nodes: 2, rounds: 3, diagnostics: [], data: digits, model: linear, algorithm: dsgd, topology: ring}"
WRITERS = {
    "export": ("model.safetensors", "run"),
    "data show": ("a.png", "e.yaml", "-o", "a.png"),
    "explain": ("e-schedule.txt", "e.yaml", "--refine"),
    "launch": ("job.sh", "e.yaml", "--with", "torchrun", "-o", "job.sh"),
    "topology show": ("a.svg", "ring", "-o", "a.svg"),
    "topology gallery": ("gallery.html",),
    "topology rank": ("a.pdf", "--nodes", "4", "-o", "a.pdf"),
    "topology walk": ("b.svg", "ring", "-o", "b.svg"),
    "topology plan": ("plan.yaml", "e.yaml", "-o", "plan.yaml"),
    "trace merge": ("a.json", "run", "-o", "a.json"),
    "new": ("mine/experiment.yaml", "mine"),
    "report": ("run/report.html", "run"),
    "simulate": ("mine/config.json", "e.yaml", "--out", "mine"),
    "train": ("mine/config.json", "e.yaml", "--out", "mine"),
    "speedup": ("mine/comparison.json", "e.yaml", "--simulated", "--out", "mine"),
    "sweep": ("mine/report.html", "e.yaml", "--simulated", "-s", "sweep={rounds: [1, 2]}", "--out", "mine"),
}
"""For each command that writes: a file that it would replace, and its arguments."""
SHARE_A_RUN_FOLDER = ("bench", "chaos", "compare", "join", "supervise")
"""Their `--out` is a run folder, which the same function creates as for `train`."""


@pytest.fixture
def run(decentral: Command, tmp_path: Path) -> Path:
    (tmp_path / "e.yaml").write_text(TINY)
    assert decentral("simulate", "e.yaml", "-s", "checkpoint={every: 1}", "--out", "run").code == 0
    return tmp_path / "run"


def test_every_command_with_an_output_is_listed() -> None:
    groups = {name: getattr(command, "commands", {"": command}) for name, command in PARSER.commands.items()}
    for group, commands in groups.items():
        for name, command in commands.items():
            options = {option for parameter in command.params for option in parameter.opts}
            is_listed = f"{group} {name}".strip() in WRITERS or group in SHARE_A_RUN_FOLDER
            assert is_listed or options.isdisjoint({"-o", "--output", "--out"}), (group, name)


@pytest.mark.usefixtures("run", "blank_curves")
def test_no_command_replaces_a_file(decentral: Command, tmp_path: Path) -> None:
    for command, (name, *arguments) in WRITERS.items():
        file = tmp_path / name
        file.parent.mkdir(exist_ok=True)
        file.write_text(MINE)
        result = decentral(*command.split(), *arguments)
        assert (result.code, file.read_text()) == (2, MINE), (command, result.err)
        assert name.partition("/")[0] in result.err.splitlines()[-1], (command, result.err)
        file.unlink()


@pytest.mark.usefixtures("run")
def test_force_replaces_a_file(decentral: Command, tmp_path: Path) -> None:
    (tmp_path / "model.safetensors").write_text(MINE)
    assert "--force" in decentral("export", "run").line
    assert decentral("export", "run", "--force").code == 0
    assert load_file(tmp_path / "model.safetensors")


@pytest.mark.usefixtures("blank_curves")
def test_a_report_replaces_its_own_files_unless_they_were_edited(decentral: Command, run: Path) -> None:
    assert [decentral("report", "run").code for _ in range(2)] == [0, 0]
    edited = run / "report-files" / "report.tex"
    edited.write_text(MINE)
    assert "report.tex exists" in decentral("report", "run").line
    assert edited.read_text() == MINE


def test_resuming_from_an_earlier_checkpoint_keeps_what_came_later(decentral: Command, run: Path) -> None:
    files = [*run.glob("checkpoints/round-0000000[23]/*"), *run.glob("models/*")]
    later = {file.relative_to(run): file.read_bytes() for file in files}
    result = decentral("simulate", "e.yaml", "-s", "rounds=2", "--resume", "run", "--from", "round-1")
    kept = run.with_name("run.attempt-1")
    assert "results are in run.attempt-1" in result.err
    assert {name: (kept / name).read_bytes() for name in later} == later
    assert decentral("export", str(kept), "--json").json["round"] == "3"
    # The run has ended after its newest checkpoint, so its final models exist nowhere else.
    final = (run / "models" / "node-0.safetensors").read_bytes()
    decentral("simulate", "e.yaml", "--resume", "run")
    assert (run.with_name("run.attempt-2") / "models" / "node-0.safetensors").read_bytes() == final


def test_extending_a_run_from_its_last_round_sets_nothing_aside(decentral: Command, run: Path) -> None:
    assert decentral("simulate", "e.yaml", "-s", "rounds=4", "--resume", "run").code == 0
    assert not run.with_name("run.attempt-1").exists()


@pytest.mark.usefixtures("blank_curves")
def test_a_resumed_comparison_keeps_the_runs_that_it_repeats(decentral: Command, tmp_path: Path) -> None:
    (tmp_path / "e.yaml").write_text(TINY)
    command = "speedup", "e.yaml", "--simulated", "-s", "baselines=[]", "--continue", "--out", "run"
    kept = tmp_path / "run.attempt-1"
    assert [decentral(*command).code for _ in range(2)] == [0, 0]
    assert not kept.exists()
    (folder,) = (tmp_path / "run").glob("00-*/seed-0")
    files = {file.relative_to(tmp_path / "run"): file.read_bytes() for file in folder.rglob("*.*")}
    assert "the old ones go to run.attempt-1" in decentral(*command, "-s", "rounds=2").err
    assert {name: (kept / name).read_bytes() for name in files} == files
    assert decentral("export", str(folder), "--json").json["round"] == "2"


def test_the_python_api_keeps_a_file_named_like_its_own(tmp_path: Path) -> None:
    (tmp_path / "experiment.json").write_text(MINE)
    settings = {"nodes": 2, "rounds": 1, "data": "digits", "model": "linear", "algorithm": "allreduce"}
    with pytest.raises(ConfigError, match=r"experiment\.json exists"):
        package.simulate(settings, out=tmp_path)
    assert (tmp_path / "experiment.json").read_text() == MINE


@pytest.mark.usefixtures("event_log")
def test_a_rescued_model_does_not_replace_an_earlier_one(tmp_path: Path) -> None:
    world = World.single_rank(Transport())
    world.close()
    for value in (1.0, 2.0, 2.0):  # the last is another node's copy on the same disk
        last_model._write(world, {"weight": torch.tensor(value)}, tmp_path / "model.safetensors", "the model")
    found = {file.name: load_file(file)["weight"].item() for file in tmp_path.iterdir()}
    assert found == {"model.safetensors": 1.0, "model-2.safetensors": 2.0}
