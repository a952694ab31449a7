"""The local optimizer's learning rate: whose default it is."""

import pytest

from decentral.config.loading import validate_sections
from decentral.errors import Notice
from decentral.experiment.training.optimizer import report_late_changes, warn_of_default_learning_rate


def test_the_default_rate_for_sgd_is_told_where_adam_gets_it() -> None:
    """Adam ran with lr 0.1, a hundred times its own default, and learned nothing."""
    said = r"^torch.optim.Adam runs with lr: 0.1, the default for SGD; its own default is 0.001: set optimizer.lr$"
    with pytest.warns(UserWarning, match=said):
        warn_of_default_learning_rate(validate_sections(optimizer={"name": "torch.optim.Adam"}).optimizer)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("optimizer", [{}, {"name": "torch.optim.Adam", "lr": 0.1}, {"name": "torch.optim.SGD"}])
def test_other_rates_pass_in_silence(optimizer: dict[str, object]) -> None:
    warn_of_default_learning_rate(validate_sections(optimizer=optimizer).optimizer)


def test_changes_of_the_rate_after_the_last_round_are_told() -> None:
    """`at: [30, 60]`, meant as epochs or left from a longer run, changed nothing without a word."""
    schedule = {"name": "step", "at": [5, 30, 60], "warmup": 11}
    with pytest.warns(Notice, match=r"has at: 30, at: 60, warmup: 11, in rounds, but the run has only 10$"):
        report_late_changes(validate_sections(optimizer={"schedule": schedule}).optimizer, 10)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("schedule", ["constant", "cosine", {"name": "step", "at": [5, 9], "warmup": 10}])
def test_changes_within_the_run_pass_in_silence(schedule: object) -> None:
    report_late_changes(validate_sections(optimizer={"schedule": schedule}).optimizer, 10)
