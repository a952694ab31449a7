"""The local optimizer's learning rate: whose default it is."""

import sys
from pathlib import Path
from pkgutil import resolve_name

import pytest
import torch

import decentral
from decentral.config.loading import validate_sections
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import ConfigError, Notice
from decentral.experiment.preparation.local_settings.setup import build_local_optimizer
from decentral.experiment.tasks.optimizer import report_late_changes
from decentral.synonyms import SHORT_OPTIMIZERS
from tests.support.combinations import for_each
from tests.support.own_modules import forget_modules_of

SETTINGS = {"nodes": 2, "rounds": 1, "data": "quadratics", "model": "linear", "algorithm": "dsgd", "topology": "ring"}
OWN = """
import torch

class Slow(torch.optim.Adam):
    def __init__(self, params, lr=0.03):
        super().__init__(params, lr)

class Bare(torch.optim.Adam):
    def __init__(self, params, lr):
        super().__init__(params, lr)
"""


def list_rates(**settings: object) -> list[float]:
    """Return the learning rate that the optimizer of each method gets."""
    experiment = decentral.load(SETTINGS, **settings).experiment
    return [build_local_optimizer(method, experiment).options["lr"] for method in resolve_methods(experiment)]


LEFT_OUT = {"sgd"} if hasattr(torch.optim, "Muon") else {"sgd", "muon"}


@for_each(name=[name for name, path in SHORT_OPTIMIZERS.items() if name not in LEFT_OUT and "Lookahead" not in path])
def test_an_optimizer_without_lr_has_its_own_default(name: str) -> None:
    """At lr 0.1, a hundred times its own default, AdamW would learn nothing."""
    own = resolve_name(SHORT_OPTIMIZERS[name])([torch.nn.Parameter(torch.eye(2))]).param_groups[0]["lr"]
    assert decentral.load(SETTINGS, optimizer=name).experiment.optimizer.lr == own


def test_each_method_has_the_default_of_what_takes_its_steps() -> None:
    compare = [
        {"optimizer": "adamw"},
        {"optimizer": {"name": "adamw", "lr": 0.1}},
        {"optimizer": "lookahead"},
        {"optimizer": {"name": "lookahead", "of": "rmsprop"}},
        {"algorithm": "qg-dadam"},
    ]
    assert list_rates(compare=compare, baselines=[]) == [0.1, 0.001, 0.1, 0.1, 0.01, 0.001]
    assert list_rates(algorithm="qg-dadam", baselines=[{"algorithm": "allreduce"}]) == [0.001, 0.1]
    assert list_rates(optimizer="adam", baselines=[{"optimizer": {"momentum": 0.9}}]) == [0.001, 0.1]


def test_an_own_optimizer_has_its_default_or_needs_lr(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "my_steps.py").write_text(OWN)
    with forget_modules_of(tmp_path):
        assert list_rates(root=str(tmp_path), optimizer="my_steps.Slow", baselines=[]) == [0.03]
        assert list_rates(optimizer={"name": "my_steps.Bare", "lr": 0.5}, baselines=[]) == [0.5]
        with pytest.raises(ConfigError, match="Bare has no default learning rate; set `lr`"):
            list_rates(optimizer="my_steps.Bare")


def test_changes_of_the_rate_after_the_last_round_are_told() -> None:
    """`at: [30, 60]` may be meant as epochs, or be left from a longer run."""
    schedule = {"name": "step", "at": [5, 30, 60], "warmup": 11}
    with pytest.warns(Notice, match=r"has at: 30, at: 60, warmup: 11, in rounds, but the run has only 10$"):
        report_late_changes(validate_sections(optimizer={"schedule": schedule}).optimizer, 10)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("schedule", ["constant", "cosine", {"name": "step", "at": [5, 9], "warmup": 10}])
def test_changes_within_the_run_pass_in_silence(schedule: object) -> None:
    report_late_changes(validate_sections(optimizer={"schedule": schedule}).optimizer, 10)
