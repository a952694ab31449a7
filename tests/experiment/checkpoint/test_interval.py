"""Checkpoints that nobody has asked for, after so many seconds."""

from pathlib import Path

import pytest

from decentral.experiment.checkpoint.store import CheckpointStore
from tests.experiment.checkpoint.asynchronous_runs import STEPS, VARIATIONS
from tests.experiment.checkpoint.runs import Place, metrics, models
from tests.experiment.notices import BIASED, NOTHING_LEFT, ignore


@pytest.mark.parametrize("on", ["simulate", "on_ranks"])
def test_a_run_is_checkpointed_after_each_interval(on: str, tmp_path: Path) -> None:
    place = Place(tmp_path, rounds=6, evaluate_every=6, diagnostics=[], model="linear")
    often, never = (getattr(place, on)(f"{seconds}", checkpoint={"interval_s": seconds}) for seconds in (1e-9, None))
    assert len(CheckpointStore(often).list_rounds()) == 3  # that many are kept
    assert CheckpointStore(never).list_rounds() == []
    assert models(often) == models(never)


def test_by_default_it_takes_minutes(tmp_path: Path) -> None:
    place = Place(tmp_path, rounds=3, diagnostics=[])
    assert CheckpointStore(place.simulate("run", checkpoint={})).list_rounds() == []
    assert place.experiment().checkpoint.interval_s == 600


def test_rounds_given_by_the_user_decide_alone(tmp_path: Path) -> None:
    run = Place(tmp_path, rounds=4, diagnostics=[]).simulate("run", checkpoint={"interval_s": 1e-9, "every": 3})
    assert CheckpointStore(run).list_rounds() == [3, 4]


@pytest.mark.parametrize("name", ["swift", "async-sgd"])
@ignore(BIASED)
@pytest.mark.long_except("async-sgd")
def test_a_simulated_asynchronous_run_does_not_pause_for_them(name: str, tmp_path: Path) -> None:
    place = Place(tmp_path, **{**STEPS, **VARIATIONS[name]}, rounds=5)
    assert CheckpointStore(place.simulate("run", checkpoint={"interval_s": 1e-9})).list_rounds() == []


@ignore(NOTHING_LEFT)
def test_an_asynchronous_run_on_ranks_is_checkpointed_too(tmp_path: Path) -> None:
    """With checkpoints only on a signal, a crash would lose all of its training."""
    place = Place(tmp_path, algorithm="swift", rounds=6, diagnostics=[], model="linear", partition="iid")
    run = place.on_ranks("run", wire="shared-memory", checkpoint={"interval_s": 1e-9})
    first = CheckpointStore(run).list_rounds()[0]
    place.on_ranks("run", wire="shared-memory", resume=f"round-{first}", checkpoint={})
    assert metrics(run)[-1]["round"] == 6
