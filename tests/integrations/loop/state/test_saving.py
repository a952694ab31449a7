"""What outlives a training loop: saved models and states; and what does not: the links of models that are gone."""

import io
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_model
from torch import Tensor, nn
from torch.nn.functional import mse_loss

from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from decentral.runtime.drivers.rank import RankDriver
from tests.integrations.loop.features import FEATURES, batches
from tests.integrations.loop.methods import CORRECTED, METHODS

TRIED = {**METHODS, **CORRECTED}
MIXING_FIRST = {
    "delayed-dsgd",
    "dsgd combine-then-adapt",
    "dsgd combine-then-adapt every other round",
    "dsgd adapt-while-communicate",
    "tracking adapt-while-communicate",
}
"""Those that exchange models before their gradient, so that their round cannot be begun again."""


def store(value: Any) -> bytes:
    stored = io.BytesIO()
    torch.save(value, stored)
    return stored.getvalue()


@pytest.mark.long_except(
    "dsgd",
    "dsgd combine-then-adapt",
    "dsgd adapt-while-communicate",
    "delayed-dsgd",
    "allreduce",
    "tracking adapt-while-communicate",
)
@pytest.mark.parametrize("name", TRIED)
def test_a_round_that_has_only_begun_is_begun_again(session: Session, name: str) -> None:
    """A pass in training mode after the step begins a round; saving then changes nothing of what follows."""

    def train(*, saves: bool) -> tuple[list[Tensor], bool]:
        model, optimizer = session.wrap(*FEATURES["ordinary"].start(), algorithm=TRIED[name])
        can_save = True
        for inputs, targets in batches():
            mse_loss(model(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
            model(inputs)
            if saves:
                try:
                    session.find_wrapped(optimizer).state_dict()
                except ConfigError as error:
                    assert "has already exchanged models" in str(error)  # noqa: PT017  some algorithms mix first
                    can_save = False
        return [parameter.detach().clone() for parameter in model.parameters()], can_save

    (expected, _), (found, can_save) = train(saves=False), train(saves=True)
    assert all(map(torch.equal, found, expected))
    assert can_save == (name not in MIXING_FIRST)


def test_both_networks_of_a_gan_are_saved_after_their_steps(session: Session) -> None:
    """The generator's loss runs the discriminator in training mode, after the discriminator's own step."""
    judge, maker = nn.Linear(2, 1), nn.Linear(3, 2)
    judge, judge_optimizer = session.wrap(judge, torch.optim.SGD(judge.parameters(), 0.1))
    maker, maker_optimizer = session.wrap(maker, torch.optim.SGD(maker.parameters(), 0.1))
    for rounds in (1, 2):
        judge_optimizer.zero_grad()
        (judge(maker(torch.ones(4, 3)).detach()) - judge(torch.ones(4, 2))).mean().backward()
        judge_optimizer.step()
        maker_optimizer.zero_grad()
        judge(maker(torch.ones(4, 3))).mean().neg().backward()
        maker_optimizer.step()
        saved = [session.find_wrapped(optimizer).state_dict() for optimizer in (judge_optimizer, maker_optimizer)]
        assert [state["round"] for state in saved] == [rounds, rounds]


def test_a_model_that_is_saved_whole_has_no_trace_of_the_wrapping(session: Session) -> None:
    plain, _ = FEATURES["ordinary"].start()
    model, _ = session.wrap(*FEATURES["ordinary"].start())
    stored = store(model)
    assert b"decentral" not in stored
    assert len(stored) < 1.1 * len(store(plain))
    torch.load(io.BytesIO(stored), weights_only=False)
    with torch.serialization.safe_globals([type(module) for module in model.modules()]):
        loaded = torch.load(io.BytesIO(stored), weights_only=True)
    inputs, _ = next(batches())
    assert torch.equal(loaded(inputs), model.eval()(inputs))


def test_a_part_of_a_model_is_saved_without_the_rest(session: Session, tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 100_000))
    model, _ = session.wrap(model, torch.optim.SGD(model.parameters(), 0.1))
    assert len(store(model[0].state_dict())) < 10_000
    save_model(model, str(tmp_path / "model.safetensors"))
    assert load_file(tmp_path / "model.safetensors").keys() == model.state_dict().keys()


def test_models_that_are_gone_give_their_links_back(session: Session, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a search over many models would end in "too many open files"."""
    closed: list[RankDriver] = []
    monkeypatch.setattr(RankDriver, "close", lambda driver, **_: closed.append(driver))
    for _ in range(4):
        model = nn.Linear(2, 1)
        model, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.1))
        model(torch.ones(1, 2)).sum().backward()
        optimizer.step()
    assert len(closed) >= 1
    assert session.find_wrapped(model) is session.find_wrapped(optimizer)
