"""Private runs on a table. Without a guarantee, an exported file can reveal a patient's rare diagnosis."""

import json
import random
import re
import secrets
from pathlib import Path
from typing import Any

import pytest
import torch

import decentral as package
from decentral.algorithms.private import clipped_sum
from decentral.data import site_data
from decentral.errors import ConfigError
from decentral.experiment.results.run_folder import move_run_aside
from tests.cli.conftest import Command
from tests.experiment.checkpoint.runs import Place

RARE = "rare-disease-of-one-patient"
PRIVATE = """\
nodes: 2
rounds: 2
data: {name: patients.csv, test: public.csv, standardize_by: test}
model: linear
algorithm: {name: dp-sgd, epsilon: 1}
checkpoint: {every: 1}
"""


def write_table(path: Path, rows: int, first: str = "") -> None:
    """Write patients who are ill if their income is low, after a row `first`."""
    draw = random.Random(rows)
    incomes = [draw.gauss(50_000, 9_000) for _ in range(rows)]
    lines = [f"{income},{draw.choice(['flu', 'cold'])},{'ill' if income < 50_000 else 'well'}" for income in incomes]
    path.write_text("\n".join(["income,diagnosis,label", *filter(None, [first]), *lines]) + "\n")


@pytest.fixture(autouse=True)
def _tables(tmp_path: Path) -> None:
    (tmp_path / "e.yaml").write_text(PRIVATE)
    write_table(tmp_path / "patients.csv", 400, f"987654,{RARE},ill")
    write_table(tmp_path / "public.csv", 40)


def read_files(run: Path) -> dict[str, Any]:
    """Return the content of each file of a run, without times and the digests that follow from them."""

    def drop_times(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        return {key: value for key, value in pairs if not re.search("second|_s$|^started$|^sha256$|^bytes$", key)}

    contents: dict[str, Any] = {}
    for file in filter(Path.is_file, run.rglob("*")):
        texts = {".json": [file.read_bytes()], ".jsonl": file.read_bytes().splitlines()}.get(file.suffix)
        documents = texts and [json.loads(text, object_pairs_hook=drop_times) for text in texts]
        contents[str(file.relative_to(run))] = documents or file.read_bytes()
    return contents


def test_a_row_reaches_the_files_only_through_the_noisy_sums(
    decentral: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(secrets, "token_bytes", bytes)
    monkeypatch.setattr(clipped_sum, "_sum_clipped", lambda terms, _: torch.zeros_like(terms[0]))
    runs = []
    for name, first in {"a": f"987654,{RARE},ill", "b": "123,flu,well"}.items():
        write_table(tmp_path / "patients.csv", 400, first)
        assert decentral("simulate", "e.yaml", "--out", "run").code == 0
        runs.append(read_files((tmp_path / "run").rename(tmp_path / name)))
    assert runs[0] == runs[1]


def test_the_exported_model_predicts_and_has_no_rare_category(decentral: Command, tmp_path: Path) -> None:
    settings = ["-s", "rounds=20", "-s", "batch_size=200", "-s", "algorithm.epsilon=8", "-s", "checkpoint={}"]
    method = decentral("simulate", "e.yaml", *settings, "--out", "run", "--json").json["methods"][0]
    assert 7.9 < method["privacy"]["epsilon"] <= 8
    assert decentral("export", "run").err == ""
    assert RARE.encode() not in (tmp_path / "model.safetensors").read_bytes()
    rows = [{"income": income, "diagnosis": "flu"} for income in (10_000, 90_000)]
    assert package.RunResult("run").predict(rows).tolist() == ["ill", "well"]


def test_what_would_leak_is_refused(decentral: Command, tmp_path: Path) -> None:
    write_table(tmp_path / "other.csv", 400, "1,flu,dead")
    refusals = {
        ("simulate", "-s", "data=./patients.csv"): "set data.standardize_by: test",
        ("simulate", "-s", "data.test=null"): "give that file as `test`",
        ("simulate", "-s", "data.local=true"): "remove standardize_by, or use one table",
        ("simulate", "-s", "data.name=other.csv"): "add a row of each class to public.csv",
        ("speedup", "--simulated", "-s", "seeds=[0, 1]"): "give one seed",
        ("speedup", "--simulated", "-s", "baselines=[{algorithm: allreduce}]"): "set baselines: []",
        ("speedup", "--simulated", "--tune", "-s", "tune={lr: [0.1, 1]}"): "omit --tune",
        ("sweep", "--simulated", "-s", "sweep={rounds: [1, 2]}"): "`sweep` adds runs",
    }
    for (command, *arguments), remedy in refusals.items():
        result = decentral(command, "e.yaml", *arguments)
        assert result.code == 2
        assert remedy in result.err.splitlines()[-1]
    assert not [*tmp_path.rglob("metrics.jsonl")]


@pytest.mark.usefixtures("blank_curves")
def test_a_comparison_has_no_baselines_without_privacy(decentral: Command) -> None:
    methods = decentral("speedup", "e.yaml", "--simulated", "--json").json["methods"]
    assert [method["name"] for method in methods] == ["dp-sgd"]


def test_a_run_without_a_budget_trains_and_its_export_warns(decentral: Command) -> None:
    settings = ["-s", "data=./patients.csv", "-s", "algorithm={name: dp-sgd, noise: 1}"]
    assert "epsilon not claimed" in decentral("simulate", "e.yaml", *settings, "--out", "run").out
    assert "the exported file is not private" in decentral("export", "run").line


def test_sites_are_refused_before_they_send_a_sum(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(site_data.Sites, "load_own", lambda *_: pytest.fail("the sites have talked"))
    data = {"name": "patients.csv", "local": True}
    place = Place(tmp_path, data=data, partition=None, algorithm={"name": "dp-sgd", "epsilon": 1})
    with pytest.raises(ConfigError, match="sites send each other exact sums"):
        place.on_ranks("run")


def test_sites_send_no_diagnostics_unless_asked(decentral: Command, tmp_path: Path) -> None:
    for node in range(2):
        write_table(tmp_path / f"site-{node}.csv", 50 + node)
    settings = ["-s", "data=./site-{node}.csv", "-s", "algorithm=allreduce", "-s", "baselines=[]"]
    for run, more in {"default": [], "asked": ["-s", "diagnostics=[gradients, predictions]"]}.items():
        assert decentral("simulate", "e.yaml", *settings, *more, "--out", run).code == 0
        row = json.loads((tmp_path / run / "metrics.jsonl").read_text().splitlines()[-1])
        assert [row[key] is not None for key in ("heterogeneity", "disagreement")] == [run == "asked"] * 2


@pytest.mark.usefixtures("blank_curves")
def test_a_refused_repetition_leaves_a_compared_run_in_place(decentral: Command, tmp_path: Path) -> None:
    command = "speedup", "e.yaml", "--simulated", "--continue", "--out", "run"
    assert decentral(*command).code == 0
    (folder,) = (tmp_path / "run").glob("00-*/seed-0")
    files = read_files(folder)
    assert "too much for 3 more" in decentral(*command, "-s", "rounds=3").err
    assert read_files(folder) == files
    assert decentral(*command, "-s", "algorithm.epsilon=5").code == 0
    assert len(read_files(folder)["privacy.jsonl"]) == 4


@pytest.mark.usefixtures("blank_curves")
def test_a_resumed_comparison_begins_no_second_ledger(decentral: Command, tmp_path: Path) -> None:
    """Another seed or label has another subfolder, whose run would spend the whole budget again."""
    command = "speedup", "e.yaml", "--simulated", "--continue", "--out", "run"
    assert decentral(*command).code == 0
    for setting in ("seeds=[1]", "label=again"):
        assert "run/00-dp-sgd/seed-0 has another run" in decentral(*command, "-s", setting).err
    assert len([*(tmp_path / "run").rglob("privacy.jsonl")]) == 1
    assert decentral(*command).code == 0


def test_a_resumed_sweep_begins_no_second_ledger(decentral: Command, tmp_path: Path) -> None:
    command = "sweep", "e.yaml", "--simulated", "--continue", "--out", "run", "--cell", "0", "--no-report"
    assert decentral(*command, "-s", "sweep={batch_size: [4]}").code == 0
    assert "has another run" in decentral(*command, "-s", "sweep={batch_size: [40]}").err
    for epsilon in (5, 9):  # the cell's own attempts are in its ledger
        assert decentral(*command, "-s", "sweep={batch_size: [4]}", "-s", f"algorithm.epsilon={epsilon}").code == 0
    assert len([*(tmp_path / "run").rglob("privacy.jsonl")]) == 1


@pytest.mark.usefixtures("blank_curves")
def test_the_export_of_an_attempt_or_a_tuned_run_warns_too(decentral: Command, tmp_path: Path) -> None:
    """The ledger with the reasons stays in the run's own folder. Tuning is one of the reasons."""
    noisy = "e.yaml", "-s", "algorithm={name: dp-sgd, noise: 1}", "-s", "baselines=[]"
    leaky = *noisy, "-s", "data=./patients.csv"
    decentral("simulate", *leaky, "--out", "run")
    decentral("simulate", *leaky, "--resume", "run", "--from", "round-1")
    move_run_aside(tmp_path / "run")
    for rounds in (1, 2):
        decentral("speedup", *leaky, "--simulated", "--continue", "--out", "compared", "-s", f"rounds={rounds}")
    tuned = decentral(
        "speedup", *noisy, "--simulated", "--tune", "-s", "tune={lr: [0.1, 0.2], seed: 1}", "--out", "tuned"
    )
    assert tuned.code == 0, tuned.err
    for run in ("run.attempt-1", "run.attempt-2", "compared.attempt-1/00-dp-sgd/seed-0", "tuned/00-dp-sgd/seed-0"):
        assert "the exported file is not private" in decentral("export", run, "--force").line


def test_a_training_number_whose_separator_the_test_file_does_not_show(decentral: Command, tmp_path: Path) -> None:
    (tmp_path / "public.csv").write_text("income;label\n" + "900;ill\n1500;well\n" * 10)
    (tmp_path / "patients.csv").write_text("income;label\n" + "900;ill\n1,500;well\n" * 50)
    assert "'income' has 1,500 in line 3; set `decimal: point`" in decentral("simulate", "e.yaml").err
    assert decentral("simulate", "e.yaml", "-s", "data.decimal=point").code == 0
