"""The arithmetic of the study of times to the same loss."""

from math import log

import pytest

from tests.streaming_study import EVERY, LR, METHODS, NETWORKS, Study, interpolate_steps, tune


def test_steps_are_interpolated_in_their_logarithm():
    losses = {100: 3.0, 400: 2.0, 800: 1.8}
    assert [interpolate_steps(losses, loss) for loss in (3.5, 2.5, 2.0, 1.6)] == pytest.approx([50, 200, 400, 1600])


def test_tuning_keeps_its_budget_and_goes_downhill():
    tried = []

    def compute_loss(values):
        tried.append(values)
        return log(values[LR] / 0.196) ** 2 + log(values[EVERY] / 20) ** 2

    assert tune(compute_loss, {LR: 0.1, EVERY: 30}, 8) == {LR: 0.196, EVERY: 20}
    assert len(tried) == 8


def test_a_method_that_blocks_makes_the_steps_that_fit_and_no_run_is_repeated(tmp_path, monkeypatch):
    runs = []
    monkeypatch.setattr(Study, "_simulate", lambda _, settings, __: runs.append(settings) or {"loss": 1, "seconds": 0})
    study, values = Study("images", tmp_path / "runs.jsonl"), {LR: 0.1, EVERY: 200}
    for network, last_merge in (("equal-100", 175), ("slow-node", 106.25)):
        assert study.measure(METHODS["diloco"], NETWORKS[network], values, 0) == (1, 600 + 2 * 175 + last_merge)
    assert [settings["rounds"] for settings in runs] == [600]
