"""A script that wraps one model after another keeps no memory, file, thread or shared memory of the earlier ones."""

import sys
from pathlib import Path

import pytest
import torch

from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from tests.integrations.loop.launchers import TORCHRUN, run
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

ROOT = Path(__file__).parents[3]
KINDS = "dsgd streaming ad-psgd sa-srrw qg-dsgdm ef21 ddp tree-allreduce"
"""One method for each way to use the links."""


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="counts in /proc")
@pytest.mark.parametrize(
    "arguments",
    [
        f"unwrap auto {KINDS}",
        "drop auto streaming",
        pytest.param("unwrap auto", marks=pytest.mark.long),
        pytest.param("drop auto", marks=pytest.mark.long),
        pytest.param(f"unwrap gloo {KINDS}", marks=pytest.mark.long),
        pytest.param(f"unwrap tcp {KINDS}", marks=pytest.mark.long),
    ],
)
def test_a_trial_leaves_nothing_behind(arguments: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=":")
    code, log = run(tmp_path, *TORCHRUN, "-m", "tests.integrations.loop.search_on_ranks", *arguments.split())
    assert code == 0, log


@IGNORE_NOTICES_OF_METHODS
@pytest.mark.parametrize("algorithm", ["dsgd", "streaming", "none"])
def test_the_optimizer_of_an_unwrapped_model_still_saves_and_says_why_it_cannot_step(
    algorithm: str, session: Session
) -> None:
    model = torch.nn.Linear(2, 2)
    _, optimizer = session.wrap(model, torch.optim.Adam(model.parameters()), algorithm=algorithm)
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    session.unwrap(model)
    optimizer.zero_grad()
    assert optimizer.state_dict()["state"][0]["step"] == 1

    def loop() -> None:
        for _ in optimizer.steps(2):
            optimizer.step()

    for use in (optimizer.step, lambda: optimizer.step(float), optimizer.begin_round, loop):
        with pytest.raises(ConfigError, match="the model was unwrapped"):
            use()
