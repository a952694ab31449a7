"""What release 4489214 stored opens, and trains on."""

import shutil
from pathlib import Path
from typing import Any

import pandas
import pytest
import torch

import decentral as api
from decentral.errors import ConfigError
from decentral.experiment.api.results import RunResult
from tests.cli.conftest import Command
from tests.experiment.notices import COLUMNS, TARGETS, ignore
from tests.released.stored_runs import (
    assert_opens_and_exports,
    last_evaluation,
)

RELEASED = Path(__file__).parent / "4489214"
RUNS = sorted(folder.name for folder in RELEASED.glob("run-*"))
OTHER_SAMPLES = {"numbered": (3, 2), "prices": (1, 1), "word": (12, 2)}
"""Inputs and outputs of the runs on tables that are read otherwise today: a column of row numbers is left out, large
targets are standardized, and a word among numbers is refused."""


@pytest.mark.parametrize("name", [name for name in RUNS if name.removeprefix("run-") not in OTHER_SAMPLES])
def test_a_run_is_resumed_from_its_checkpoint(name: str, copy: Path, decentral: Command) -> None:
    done = decentral("simulate", f"{name.removeprefix('run-')}.yaml", "--resume", name)

    assert done.code == 0, done.err
    before, after = last_evaluation(RELEASED / name), last_evaluation(copy / name)
    assert (copy / name / "checkpoints" / "round-00000040" / "manifest.json").is_file()
    assert after["round"] == before["round"]
    assert after["test_loss"] == pytest.approx(before["test_loss"], abs=1e-3)
    if name != "run-sa-srrw":  # its tokens now need no messages about their positions
        assert after["bytes_sent"] == before["bytes_sent"]


@pytest.mark.parametrize(
    ("name", "algorithm"), [("dsgd", "dsgd"), ("qg-dsgdm", "qg-dsgdm"), ("gasloc", {"name": "gasloc", "every": 2})]
)
def test_a_wrapped_loop_goes_on_as_under_the_release(name: str, algorithm: Any) -> None:
    """The release saved its state after three steps, and its weights after three more."""
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2)
    inputs = torch.randn(8, 4)
    api.init()
    try:
        model, optimizer = api.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1), algorithm=algorithm)
        weights, optimizer_state, algorithm_state = torch.load(RELEASED / f"loop-{name}.pt")
        model.load_state_dict(weights)
        optimizer.load_state_dict(optimizer_state)
        api.load_state_dict(optimizer, algorithm_state)
        for _ in range(3):
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
        api.finish_steps(model)
        torch.testing.assert_close(model.state_dict(), torch.load(RELEASED / f"loop-{name}-end.pt"))
    finally:
        api.shutdown()


@pytest.mark.parametrize("has_checkpoint", [True, False])
@pytest.mark.usefixtures("copy")
def test_the_encoding_of_a_table_is_rebuilt_while_that_is_there(has_checkpoint: bool, decentral: Command) -> None:
    if not has_checkpoint:
        shutil.rmtree("run-table/checkpoints")
    run = RunResult("run-table")
    table = pandas.read_csv("table.csv")
    assert (run.predict(table) == table["label"]).mean() > 0.8
    assert decentral("export", "run-table").code == 0
    assert api.load_encoding("model.safetensors") == run.encoding

    table[1:].to_csv("table.csv", index=False)
    with pytest.raises(ConfigError, match=r"table\.csv has changed since"):
        api.load_encoding("run-table")
    Path("table.csv").unlink()
    done = decentral("export", "run-table", "--force")
    assert (done.code, "exported without an encoding" in done.err) == (0, True)
    assert RunResult("run-table").model()(torch.zeros(1, 5)).shape == (1, 2)


@pytest.mark.parametrize("name", OTHER_SAMPLES)
def test_a_run_whose_samples_differ_opens_but_neither_resumes_nor_predicts(
    name: str, copy: Path, decentral: Command
) -> None:
    inputs, outputs = OTHER_SAMPLES[name]
    run = RunResult(f"run-{name}")
    assert run.model()(torch.zeros(1, inputs)).shape == (1, outputs)
    assert run.graph is not None
    with pytest.raises(ConfigError, match="has no recorded encoding"):
        run.predict(f"{name}.csv")

    done = decentral("simulate", f"{name}.yaml", "--resume", f"run-{name}")

    assert done.code == 2
    assert ("not a number" if name == "word" else "release 0.1 read some tables in another way") in done.err
    for file in filter(Path.is_file, (RELEASED / run.folder).rglob("*")):
        assert (copy / file.relative_to(RELEASED)).read_bytes() == file.read_bytes()


@ignore(COLUMNS, TARGETS)
def test_an_encoding_of_its_tables_refuses_a_comma_that_it_misread(tmp_path: Path) -> None:
    """Later releases recorded such an encoding when they resumed or exported one of its runs."""
    table = tmp_path / "table.csv"
    table.write_text("x;label\n" + "".join(f"{7 * n % 41}.5;{n % 2}\n" for n in range(40)))
    settings = {"nodes": 2, "rounds": 1, "batch_size": 4, "model": "linear", "algorithm": "allreduce"}
    run = api.simulate(settings, data=str(table), out=tmp_path / "run")
    earlier = run.encoding.model_copy(update={"is_earlier": True})
    assert torch.equal(earlier.encode(table), run.encoding.encode(table))
    table.write_text("x;label\n0,948;1\n")
    for rows in (table, [{"x": "0,948"}]):
        assert torch.equal(run.encoding.encode(rows), run.encoding.encode([{"x": 0.948}]))
        with pytest.raises(ConfigError, match="948 for 0,948"):
            earlier.encode(rows)


@pytest.mark.parametrize("name", RUNS)
@pytest.mark.long_except("run-gasloc", "run-numbered", "run-sa-srrw", "run-table")
def test_a_run_is_opened_and_exported(name: str, copy: Path, decentral: Command) -> None:
    assert_opens_and_exports(RELEASED, name, decentral, "test_loss")


@pytest.mark.usefixtures("blank_curves")  # those of the oldest release are drawn
def test_a_run_is_reported(copy: Path, decentral: Command) -> None:
    assert decentral("report", "run-table").code == 0
    assert (copy / "run-table" / "report.html").is_file()
