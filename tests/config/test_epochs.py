"""Lengths in epochs. The digits have 1,438 training samples, so 4 nodes with batches of 8 take 44.9 rounds for one."""

from pathlib import Path

import pytest

import decentral
from decentral.errors import ConfigError
from decentral.experiment.sweep.cells import list_cells

EXPERIMENT = {"nodes": 4, "rounds": "10 epochs", "batch_size": 8, "data": "digits", "model": "linear"}
EXPERIMENT |= {"algorithm": "dsgd", "topology": "ring"}


def test_every_count_of_rounds_may_be_in_epochs() -> None:
    schedule = {"name": "step", "at": ["5 epochs", 400], "warmup": "0.5 epochs"}
    settings = {"evaluate_every": "1 epoch", "checkpoint": {"every": "2 Epochs"}, "label": "3 epochs"}
    compare = [{"optimizer": {"schedule": {"name": "inverse", "offset": ".001epochs"}}}]
    experiment = decentral.load(EXPERIMENT, optimizer={"schedule": schedule}, compare=compare, **settings).experiment
    rate = experiment.optimizer.schedule
    assert (experiment.rounds, experiment.evaluate_every, experiment.checkpoint.every) == (449, 45, 90)
    assert (rate.at, rate.warmup, experiment.compare[0].optimizer.schedule.offset) == ([225, 400], 22, 1)
    assert experiment.label == "3 epochs"


def test_each_cell_of_a_sweep_has_the_rounds_of_its_own_epochs() -> None:
    swept = decentral.load(EXPERIMENT, sweep={"nodes": [2, 4], "rounds": ["1 epoch", "2 epochs"]})
    assert [cell.experiment.rounds for cell in list_cells(swept)] == [90, 180, 45, 90]


def test_a_run_records_rounds_and_resumes_for_more_epochs(tmp_path: Path) -> None:
    run = decentral.simulate(EXPERIMENT, rounds="0.1 epochs", checkpoint={"every": 2}, out=tmp_path / "run")
    longer = decentral.simulate(EXPERIMENT, rounds="0.2 epochs", checkpoint={"every": 2}, resume=run.folder)
    assert (run.settings["rounds"], longer.evaluations[-1].round) == (4, 9)


def test_a_key_of_epochs_is_answered_with_what_to_write() -> None:
    with pytest.raises(ConfigError, match="epochs: unknown key; write `rounds: 300 epochs`"):
        decentral.load(EXPERIMENT, epochs=300)
    with pytest.raises(ConfigError, match="write `warmup: 5 epochs`"):
        decentral.load(EXPERIMENT, optimizer={"schedule": {"name": "cosine", "warmup_epochs": 5}})


def test_data_without_a_known_length_is_refused() -> None:
    with pytest.raises(ConfigError, match="each node knows only the length of its own table"):
        decentral.load(EXPERIMENT, data="site{node}.csv")


def test_samples_are_counted_with_their_spellings_merged(tmp_path: Path) -> None:
    """`low.` and `low` are one class."""
    for name, end in {"a.csv": "", "b.csv": "."}.items():
        (tmp_path / name).write_text("x,label\n" + f"1,low{end}\n2,high{end}\n" * 32)
    data = {"name": str(tmp_path / "a.csv"), "test": str(tmp_path / "b.csv"), "spellings": "merge"}
    assert decentral.load(EXPERIMENT, data=data).experiment.rounds == 10 * 64 // (4 * 8)
