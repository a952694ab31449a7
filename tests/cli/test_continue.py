"""A job that is submitted again: `--continue` goes on, begins, or begins anew."""

from pathlib import Path

import pytest

from decentral.errors import ConfigError
from decentral.experiment.launching.resuming import clear_begun_run, find_begun_run
from decentral.experiment.results.run_folder import create_run_folder, lock_run_folder
from tests.cli.conftest import Command

TRAIN = ("train", "-s", "nodes=2", "-s", "rounds=6", "--out", "run", "--continue")


def test_a_run_that_has_not_begun_begins(tmp_path: Path) -> None:
    for out in (tmp_path / "new", tmp_path):
        assert find_begun_run(out, continues=True) is None
        clear_begun_run(out, continues=True)
    assert list(tmp_path.iterdir()) == []


def test_what_an_attempt_without_a_checkpoint_left_is_kept(tmp_path: Path) -> None:
    run = tmp_path / "run"
    for number in (1, 2):
        create_run_folder(run, "run")
        (run / "metrics.jsonl").write_text(str(number))
        assert find_begun_run(run, continues=True) is None
        clear_begun_run(run, continues=True)
        assert list(run.iterdir()) == []
        assert (tmp_path / f"run.attempt-{number}" / "metrics.jsonl").read_text() == str(number)


def test_a_run_that_another_command_trains_is_left_alone(tmp_path: Path) -> None:
    create_run_folder(tmp_path, "run")
    with lock_run_folder(tmp_path), pytest.raises(ConfigError, match="another command is running in"):
        clear_begun_run(tmp_path, continues=True)
    assert [path.name for path in tmp_path.iterdir()] == ["started.json"]


def test_a_complete_run_without_a_checkpoint_is_not_repeated(tmp_path: Path) -> None:
    create_run_folder(tmp_path, "run")
    (tmp_path / "comparison.json").touch()
    with pytest.raises(ConfigError, match="is complete, and has no checkpoint to resume from; give another --out"):
        find_begun_run(tmp_path, continues=True)
    assert find_begun_run(tmp_path, continues=False) is None


@pytest.mark.long
@pytest.mark.processes
def test_a_job_submitted_three_times(small: Path, decentral: Command) -> None:
    """The first attempt is lost before its first checkpoint, the second ends, the third has more rounds."""
    run = small.parent / "run"
    create_run_folder(run, "run")
    verb, *options = TRAIN
    anew = decentral(verb, small.name, *options, "-s", "checkpoint.every=6")
    assert anew.code == 0, anew.err
    assert (
        "restarted: there is no checkpoint, so the run starts from scratch; the last attempt is in run.attempt-1"
        in anew.err
    )
    further = decentral(verb, small.name, *options, "-s", "checkpoint.every=6", "-s", "rounds=9")
    assert further.code == 0, further.err
    assert "restarted: the run resumes from round 6" in further.err


def test_it_needs_a_folder(small: Path, decentral: Command) -> None:
    done = decentral("train", small.name, "--continue")
    assert (done.code, done.err) == (2, "decentral: --continue without --out; give the run folder with --out RUN\n")


@pytest.mark.long
@pytest.mark.processes
def test_ddp_which_has_no_checkpoints_begins_anew(small: Path, decentral: Command) -> None:
    run = small.parent / "run"
    create_run_folder(run, "run")
    verb, *options = TRAIN
    done = decentral(verb, small.name, *options, "-s", "algorithm=ddp")
    assert done.code == 0, done.err
    assert "there is no checkpoint, so the run starts from scratch; the last attempt is in run.attempt-1" in done.err
    assert (run / "comparison.json").exists()
    again = decentral(verb, small.name, *options, "-s", "algorithm=ddp")
    assert again.code == 2
    assert "run is complete, and has no checkpoint to resume from; give another --out" in again.err
