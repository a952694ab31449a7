"""Private runs on every driver, stopped and resumed; and what their ledgers charge."""

from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load

from decentral import RunResult
from decentral.algorithms import PRIVATE_METHODS
from decentral.algorithms.private.accountant import Release, compute_epsilon
from decentral.errors import ConfigError, DivergedError, Notice
from decentral.experiment.prediction.plan import dry_run
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.experiment.results.privacy import Privacy
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.results.run_folder import create_run_folder, move_run_aside, read_metrics
from decentral.experiment.scoring.privacy_claims import INCOMPLETE
from tests.experiment.checkpoint.runs import Place, models
from tests.experiment.notices import ALL_SAMPLES, NOTHING_LEFT, ignore


def build_place(folder: Path, **algorithm: Any) -> Place:
    data = {"name": "digits", "standardize_by": "test", "test_fraction": 0.9}
    small = {"rounds": 4, "checkpoint": {"every": 2}, "data": data, "model": {"name": "mlp", "hidden": [2]}}
    return Place(folder, **small, algorithm={"name": "dp-sgd", **algorithm})


def read_privacy(run: Path) -> Privacy:
    privacy = read_comparison(run / "comparison.json").methods[0].privacy
    assert privacy is not None
    return privacy


@pytest.mark.parametrize("name", PRIVATE_METHODS)
@ignore(ALL_SAMPLES)
def test_seeded_runs_agree_resumed_in_virtual_time_and_on_ranks(name: str, tmp_path: Path) -> None:
    place = build_place(tmp_path, name=name, noise=1, randomness="seed")
    whole = models(place.simulate("whole"))
    place.simulate("stopped", rounds=2)
    assert models(place.simulate("stopped", resume="")) == whole
    assert models(place.simulate("timed", clock={"gradient_s": 0.01}, checkpoint={})) == whole
    ranks = place.on_ranks("ranks", wire="shared-memory")
    torch.testing.assert_close([*map(load, models(ranks))], [*map(load, whole)], rtol=0, atol=1e-6)
    assert read_privacy(ranks) == read_privacy(tmp_path / "whole") == read_privacy(tmp_path / "stopped")
    predicted = dry_run(prepare_main_method(place.experiment()), 0)[0].bytes_sent
    assert read_metrics(ranks / "metrics.jsonl")[-1].bytes_sent == [predicted] * 3


def test_a_method_that_takes_all_samples_says_what_the_batch_size_sets(tmp_path: Path) -> None:
    with pytest.warns(Notice, match="batch_size does not affect the result of diff2, which uses all samples"):
        prepare_main_method(build_place(tmp_path, name="diff2", noise=1).experiment())


def test_a_spent_budget_is_refused_and_can_be_raised(tmp_path: Path) -> None:
    place = build_place(tmp_path, epsilon=3)
    first = read_privacy(place.simulate("run"))
    trained = models(tmp_path / "run")
    for more in ({"resume": "round-2"}, {"resume": "", "rounds": 7}):
        with pytest.raises(ConfigError, match=r"have spent 3, too much for \d more") as refusal:
            place.simulate("run", **more)
        assert models(tmp_path / "run") == trained
    raised = float(str(refusal.value).rpartition("=")[2])
    second = read_privacy(place.simulate("run", resume="", rounds=7, algorithm={"name": "dp-sgd", "epsilon": raised}))
    releases = Counter({Release(first.sampling_rate, first.noise): 4})
    releases[Release(first.sampling_rate, second.noise)] += 3
    assert 3 < second.epsilon == compute_epsilon(releases, 1e-5, "replace") <= raised


@pytest.mark.parametrize("on", ["simulate", "on_ranks"])
def test_a_run_that_crashed_resumes_within_its_budget(on: str, tmp_path: Path) -> None:
    place = build_place(tmp_path, epsilon=3)
    run = place.simulate("run")
    planned = read_privacy(run).noise
    ledger = run / "privacy.jsonl"
    ledger.write_text("".join(ledger.read_text().splitlines(keepends=True)[:3]))  # as after a crash in the third round
    with pytest.warns(Notice, match="so the noise rises"):
        found = read_privacy(getattr(place, on)("run", resume="round-2"))
    releases = {Release(found.sampling_rate, planned): 3, Release(found.sampling_rate, found.noise): 2}
    assert 2.99 < found.epsilon == compute_epsilon(releases, 1e-5, "replace") <= 3


def test_a_budget_needs_a_whole_ledger_that_nothing_has_voided(tmp_path: Path) -> None:
    run = build_place(tmp_path, noise=9).simulate("run", diagnostics=["gradients"])
    place = build_place(tmp_path, epsilon=3)
    with pytest.raises(ConfigError, match="epsilon does not hold for the earlier rounds"):
        place.simulate("run", resume="", rounds=5)
    (run / "privacy.jsonl").unlink()
    with pytest.raises(ConfigError, match="the spent budget is unknown"):
        place.simulate("run", resume="", rounds=5)


def test_a_stored_run_that_would_be_refused_opens_and_resumes_without_a_budget(tmp_path: Path) -> None:
    place = build_place(tmp_path, epsilon=3)
    with patch("decentral.experiment.preparation.private_setup.list_leaks", return_value=iter(())):
        run = place.simulate("run", data="digits")
    assert RunResult(run).model() is not None
    assert read_privacy(build_place(tmp_path, noise=2).simulate("run", data="digits", resume="", rounds=5)).rounds == 5


def test_an_attempt_opens_without_the_ledger(tmp_path: Path) -> None:
    run = build_place(tmp_path, epsilon=3).simulate("run")
    assert RunResult(move_run_aside(run)).model() is not None


def test_repeated_rounds_are_charged_again(tmp_path: Path) -> None:
    place = build_place(tmp_path, noise=2)
    run = place.simulate("run")
    found = read_privacy(place.simulate("run", resume="round-2"))
    assert found.epsilon == compute_epsilon({Release(found.sampling_rate, 2): 6}, 1e-5, "replace")
    move_run_aside(run)  # as --continue does without a checkpoint
    create_run_folder(run, "run")
    assert read_privacy(place.simulate("run")).rounds == 10


@ignore(NOTHING_LEFT)
def test_resuming_forgets_neither_exact_gradients_nor_a_damaged_ledger(tmp_path: Path) -> None:
    place = build_place(tmp_path, noise=2)
    run = place.simulate("run", diagnostics=["gradients"])
    assert read_privacy(place.simulate("run", resume="", rounds=5)).voided_by == [
        "evaluations record statistics of exact gradients (remove gradients from diagnostics)"
    ]
    for content in ("", '{"round'):
        (run / "privacy.jsonl").write_text(content)
        assert read_privacy(place.simulate("run", resume="", rounds=6)).voided_by == [INCOMPLETE]


def test_exact_curvature_voids_the_claim(tmp_path: Path) -> None:
    found = read_privacy(build_place(tmp_path, noise=2).simulate("run", rounds=1, diagnostics=["sharpness"]))
    assert found.epsilon is None
    assert ["remove sharpness" in reason for reason in found.voided_by] == [True]


def test_a_run_that_diverges_ends_and_is_charged_in_full(tmp_path: Path) -> None:
    with pytest.raises(DivergedError):
        build_place(tmp_path, noise=1e4).simulate("run", optimizer={"lr": 1e38})
    assert len((tmp_path / "run" / "privacy.jsonl").read_text().splitlines()) == 1
    assert read_privacy(tmp_path / "run").rounds == 4
