"""By default `streaming` leaves a script's optimizer and weights alone, and all nodes count equally.

A state that release 0.5 has saved goes on with that release's defaults.
"""

import re
import time
from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from decentral import EpochSampler
from decentral.errors import ConfigError
from decentral.integrations.loop import job
from decentral.integrations.loop.session import Session
from tests.integrations.loop.every_method import in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = [IGNORE_NOTICES_OF_METHODS, pytest.mark.filterwarnings("ignore:.* the same first gradient")]
EACH_STEP = {"name": "streaming", "schedule": {"pass_steps": 1, "bits": 8}}


def build_zeros(size: int = 1) -> nn.Linear:
    model = nn.Linear(size, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


def take_steps(model: nn.Module, optimizer: Any, steps: int) -> None:
    for _ in range(steps):
        optimizer.zero_grad()
        (model(torch.ones(model.in_features)) - 9).square().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()


@pytest.mark.parametrize("algorithm", [EACH_STEP, "streaming"], ids=["scheduled", "free"])
@pytest.mark.parametrize(
    ("kind", "settings"),
    [(torch.optim.Adam, {"betas": (0.5, 0.99)}), (torch.optim.SGD, {"momentum": 0.9, "weight_decay": 0.1})],
    ids=["adam", "sgd"],
)
@pytest.mark.diagonal
def test_the_optimizer_steps_with_its_own_settings(algorithm: Any, kind: Any, settings: dict[str, Any]) -> None:
    """A step without its momentum, at another rate and under an outer momentum can ruin a GAN."""
    given = kind(build_zeros().parameters(), 0.1, **settings).defaults

    def work(session: Session) -> list[dict[str, Any]]:
        model = build_zeros()
        inner = kind(model.parameters(), 0.1, **settings)
        seen: list[dict[str, Any]] = []
        inner.register_step_pre_hook(lambda *_: seen.append({key: inner.param_groups[0][key] for key in given}))
        take_steps(model, session.wrap(model, inner, algorithm=algorithm)[1], 3)
        return seen

    assert in_sessions(work, 2) == [[given] * 3] * 2


def test_a_value_that_the_script_writes_stays() -> None:
    """The outer momentum must not take a write to one row of a large table for progress."""

    def work(session: Session) -> float:
        model = nn.Embedding(5000, 1, _weight=torch.zeros(5000, 1))
        _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.1, 0.9), algorithm=EACH_STEP)
        for step in range(12):
            if step == 4:
                model.weight.data[1234] = 1.0
            optimizer.zero_grad()
            (model(torch.arange(8)) - 0.1).square().mean().backward()
            optimizer.step()
        return model.weight[1234].item()

    assert in_sessions(work, 2) == pytest.approx([1, 1], abs=0.01)


@pytest.mark.parametrize("transport", [{}, {"survive": True}], ids=["plain", "survive"])
@pytest.mark.long_except("plain")
def test_a_slow_site_counts_as_much_as_a_fast_one(transport: dict[str, Any]) -> None:
    """The mean of the sites' values is 0.5."""

    def work(session: Session) -> float:
        rank = session.world.rank
        model = build_zeros()
        model.weight.data -= 0.01  # so that the first gradient is not 0
        _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.04), algorithm="streaming")
        for _ in optimizer.steps(100):
            optimizer.zero_grad()
            (model(torch.ones(1)) - rank).square().backward()
            time.sleep(0.025 if rank else 0.005)
            optimizer.step()
        session.unwrap(model)
        return model.weight.item()

    assert in_sessions(work, 2, **transport) == pytest.approx([0.5, 0.5], abs=0.17)


def test_only_a_shuffle_of_one_data_set_shows_that_nodes_have_the_same_data(monkeypatch: pytest.MonkeyPatch) -> None:
    def work(session: Session) -> list[bool]:
        model = build_zeros()
        _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters()), algorithm="streaming")
        data: Any = torch.ones(8, 1)
        monkeypatch.setattr(job, "get_session", lambda: session)  # from which a sampler reads the number of ranks
        loaders = [
            DataLoader(data, batch_sampler=EpochSampler(data, 2)),
            DataLoader(data, shuffle=True),
            DataLoader(data, sampler=DistributedSampler(data, 2, session.world.rank)),
            DataLoader(data, sampler=DistributedSampler(data, 2, session.world.rank, shuffle=False)),
        ]
        peer = session.find_wrapped(model).replica.node.peer
        found = [peer.has_same_data]
        for loader in loaders:
            optimizer.batches(loader)
            found.append(peer.has_same_data)
        return found

    assert in_sessions(work, 2) == [[False, True, False, True, False]] * 2


def save(session: Session, model: nn.Module, optimizer: Any) -> Any:
    return deepcopy((model.state_dict(), optimizer.state_dict(), session.find_wrapped(model).state_dict()))


def resume(session: Session, saved: Any, algorithm: Any) -> tuple[nn.Module, Any]:
    model = build_zeros(4)
    _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.1, 0.9), algorithm=algorithm)
    if saved is not None:
        model.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
        session.find_wrapped(model).load_state_dict(saved[2])
    return model, optimizer


def save_as_earlier_release(session: Session, algorithm: dict[str, Any]) -> tuple[nn.Module, Any, Any]:
    """Train with `auto`, and return model, optimizer, and a state that describes the method as release 0.5 did."""
    model, optimizer = resume(session, None, algorithm | {"outer_momentum": "auto"})
    take_steps(model, optimizer, 4)
    saved = save(session, model, optimizer)
    method = saved[2]["method"].replace("outer_momentum='auto'", "outer_momentum=None")
    saved[2]["method"] = re.sub(r"max_slowdown=\d+, ", "", method)
    return model, optimizer, saved


@pytest.mark.parametrize("options", [{}, {"outer_momentum": "auto"}], ids=["unset", "auto"])
def test_an_earlier_state_goes_on_with_its_outer_momentum_also_when_saved_again(options: dict[str, Any]) -> None:
    def work(session: Session) -> None:
        whole, optimizer, saved = save_as_earlier_release(session, EACH_STEP)
        take_steps(whole, optimizer, 4)
        for _ in range(2):
            model, optimizer = resume(session, saved, EACH_STEP | options)
            take_steps(model, optimizer, 2)
            saved = save(session, model, optimizer)
        assert torch.equal(model.weight, whole.weight)

    in_sessions(work, 2)


def test_an_earlier_asynchronous_state_keeps_the_weights_of_its_steps() -> None:
    def work(session: Session) -> str:
        *_, saved = save_as_earlier_release(session, {"name": "streaming", "max_slowdown": 1})
        model, optimizer = resume(session, saved, "streaming")
        take_steps(model, optimizer, 2)
        mixer = session.find_wrapped(model).replica.node.algorithm.parts[1]
        assert (mixer.outer_momentum, mixer.max_slowdown) == (0.88, 1)
        return str(save(session, model, optimizer)[2]["method"])

    for method in in_sessions(work, 2):
        assert "outer_momentum='auto'" in method


def test_a_state_is_not_loaded_with_another_outer_momentum() -> None:
    def work(session: Session) -> None:
        *_, earlier = save_as_earlier_release(session, EACH_STEP)
        with pytest.raises(ConfigError, match="outer_momentum` is 'auto'; required: 0"):
            resume(session, earlier, EACH_STEP | {"outer_momentum": 0})
        new = save(session, *resume(session, None, EACH_STEP))
        with pytest.raises(ConfigError, match="outer_momentum` is None; required: 'auto'"):
            resume(session, new, EACH_STEP | {"outer_momentum": "auto"})
        model, _ = resume(session, new, EACH_STEP)
        assert session.find_wrapped(model).replica.node.algorithm.parts[1].outer_momentum == 0

    in_sessions(work, 2)
