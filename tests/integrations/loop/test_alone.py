"""One node: gossip with nobody is the identity, so a wrapped loop must be the plain PyTorch loop, bit for bit."""

import copy
import io
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.optim.swa_utils import AveragedModel

from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from tests.integrations.loop.features import FEATURES, Branches, Embedded, Feature, batches, lbfgs, ordinary
from tests.integrations.loop.lone_models import compared, same
from tests.integrations.loop.methods import CORRECTED, METHODS, REDUCING, SUMMED


@pytest.mark.parametrize(
    ("feature", "algorithm"),
    [
        pytest.param(feature, algorithm, id=f"{what}-{name}")
        for what, feature in FEATURES.items()
        for name, algorithm in METHODS.items()
        # Of the reducing ones LBFGS is refused, and their mean gradient is dense, which adds a row in another order.
        if algorithm["name"] not in REDUCING or (feature.optimizer is not lbfgs and feature.model is not Embedded)
    ],
)
@pytest.mark.diagonal
def test_a_wrapped_loop_is_the_plain_loop(feature: Feature, algorithm: Mapping[str, Any], session: Session) -> None:
    compared(feature, session, algorithm)


@pytest.mark.diagonal
@pytest.mark.parametrize("algorithm", (MORE := CORRECTED | SUMMED).values(), ids=MORE)
@pytest.mark.parametrize("feature", ["ordinary", "unused parameters, zeroed in place", "bfloat16"])
def test_so_it_is_where_steps_are_corrected_or_sums_passed_on(
    feature: str, algorithm: Mapping[str, Any], session: Session
) -> None:
    compared(FEATURES[feature], session, algorithm)


def test_a_method_that_takes_the_step_itself_follows_the_users_groups_and_scheduler(session: Session) -> None:
    """Alone, momentum tracking is SGD with that momentum: weight decay by group, a falling rate, an unused branch."""
    plain, model = Branches(), Branches()
    model.load_state_dict(plain.state_dict())

    def made(of: nn.Module, **options: float) -> torch.optim.Optimizer:
        heavy, light = list(of.first.parameters()), [*of.second.parameters(), *of.third.parameters()]  # type: ignore[union-attr]
        return torch.optim.SGD([{"params": heavy, "weight_decay": 0.1}, {"params": light}], lr=0.02, **options)

    wrapped, optimizer = session.wrap(model, made(model), algorithm={"name": "momentum-tracking", "momentum": 0.5})
    for trained, its in ((plain, made(plain, momentum=0.5)), (wrapped, optimizer)):
        scheduler = torch.optim.lr_scheduler.StepLR(its, 2, gamma=0.1)
        for inputs, targets in batches():
            trained.passes = 2  # every pass uses both branches
            mse_loss(trained(inputs), targets).backward()
            its.step()
            its.zero_grad()
            scheduler.step()
    for ours, theirs in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(ours, theirs, rtol=1e-6, atol=1e-6)


def test_a_scheduler_made_before_wrapping_goes_on(session: Session) -> None:
    model, inner = FEATURES["ordinary"].start()
    scheduler = torch.optim.lr_scheduler.StepLR(inner, 1)
    model, optimizer = session.wrap(model, inner)
    ordinary(model, optimizer)
    scheduler.step()
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.001)


def test_hooks_on_either_optimizer_are_called(session: Session) -> None:
    model, inner = FEATURES["ordinary"].start()
    model, optimizer = session.wrap(model, inner)
    seen: list[str] = []
    inner.register_step_post_hook(lambda *_: seen.append("inner"))
    optimizer.register_step_post_hook(lambda *_: seen.append("outer"))
    optimizer.register_state_dict_post_hook(lambda *_: seen.append("saved"))
    inputs, targets = next(batches())
    mse_loss(model(inputs), targets).backward()
    optimizer.step()
    optimizer.state_dict()
    assert seen == ["inner", "outer", "saved"]


def test_checkpoints_move_between_wrapped_and_plain(session: Session, tmp_path: Path) -> None:
    """In the ordinary names, by torch.save and safetensors, and into the vector: the next step starts from there."""
    model, optimizer = session.wrap(*FEATURES["tied parameters"].start())
    ordinary(model, optimizer)
    stored = io.BytesIO()
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, stored)
    stored.seek(0)
    plain, plain_optimizer = FEATURES["tied parameters"].start()
    loaded = torch.load(stored)
    plain.load_state_dict(loaded["model"])
    plain_optimizer.load_state_dict(loaded["optimizer"])
    ordinary(plain, plain_optimizer)
    ordinary(model, optimizer)
    assert same(model.state_dict(), plain.state_dict())

    other = Session(session.world)
    again, again_optimizer = other.wrap(*FEATURES["tied parameters"].start())
    again.load_state_dict(plain.state_dict())
    again_optimizer.load_state_dict(copy.deepcopy(plain_optimizer.state_dict()))  # torch would share tensors
    for trained, its in ((again, again_optimizer), (plain, plain_optimizer)):
        ordinary(trained, its)
    assert same(again.state_dict(), plain.state_dict())
    other.close()


def test_a_state_loaded_into_main_memory_goes_to_the_device_of_the_model(session: Session) -> None:
    """As by torch.load(..., map_location="cpu") before training on a GPU goes on; meta stands for the GPU."""
    _, optimizer = session.wrap(*FEATURES["ordinary"].start(), algorithm=CORRECTED["d2"])
    wrapped = session.find_wrapped(optimizer)
    saved, state = wrapped.state_dict(), wrapped.replica.state
    held = [name for name, value in saved["algorithm"].items() if isinstance(value, Tensor)]
    assert held
    for name in held:
        setattr(state, name, getattr(state, name).to("meta"))
    wrapped.load_state_dict(saved)
    assert {getattr(state, name).device.type for name in held} == {"meta"}


def test_safetensors_takes_a_wrapped_model(session: Session, tmp_path: Path) -> None:
    model, optimizer = session.wrap(*FEATURES["ordinary"].start())
    ordinary(model, optimizer)
    save_file(model.state_dict(), tmp_path / "model.safetensors")
    assert same(load_file(tmp_path / "model.safetensors"), dict(model.state_dict()))


def test_a_copy_of_the_model_is_not_wrapped(session: Session) -> None:
    """Averaged copies (EMA) are made by deepcopy, and whole models are saved: neither drags links along."""
    model, optimizer = session.wrap(*FEATURES["ordinary"].start())
    ema = AveragedModel(model)
    ordinary(model, optimizer)
    ema.update_parameters(model)
    assert ema.module[0].weight.untyped_storage().data_ptr() != model[0].weight.untyped_storage().data_ptr()  # type: ignore[index]
    whole = io.BytesIO()
    torch.save(model, whole)
    whole.seek(0)
    loaded = torch.load(whole, weights_only=False)
    inputs, _ = next(batches())
    assert torch.equal(loaded(inputs), model.eval()(inputs))


def test_a_loss_without_a_pass_of_the_model_itself_counts_where_the_point_is_right(session: Session) -> None:
    """A method of the model that calls its layers is seen by their own hooks; one that uses the tensors is not."""

    class Bare(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.weight = nn.Parameter(torch.ones(5, 1))

        def apply_to(self, inputs: Tensor) -> Tensor:
            return inputs @ self.weight

    def loop(model: Bare, optimizer: torch.optim.Optimizer) -> Tensor:
        for inputs, targets in batches():
            mse_loss(model.apply_to(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
        return model.weight.detach()

    plain, model = Bare(), Bare()
    _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.01))
    assert torch.equal(loop(model, optimizer), loop(plain, torch.optim.SGD(plain.parameters(), 0.01)))


def test_a_closure_that_returns_a_number(session: Session) -> None:
    """LBFGS takes one; it evaluates the closure again where it needs to."""

    def loop(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        for inputs, targets in batches():

            def evaluate(inputs: Tensor = inputs, targets: Tensor = targets) -> float:
                optimizer.zero_grad()
                loss = mse_loss(model(inputs), targets)
                loss.backward()
                return loss.item()

            optimizer.step(evaluate)

    plain, plain_optimizer = FEATURES["closure that is evaluated again"].start()
    loop(plain, plain_optimizer)
    model, optimizer = session.wrap(*FEATURES["closure that is evaluated again"].start())
    loop(model, optimizer)
    assert same(model.state_dict(), plain.state_dict())
    with pytest.raises(ConfigError, match="the closure returned None; LBFGS needs the loss"):
        optimizer.step(lambda: None)


def test_a_compiled_model(session: Session) -> None:
    """Compiled before or after it is wrapped."""
    plain, plain_optimizer = FEATURES["ordinary"].start()
    ordinary(plain, plain_optimizer)
    model, inner = FEATURES["ordinary"].start()
    before = torch.compile(model, backend="eager")
    ordinary(*session.wrap(before, inner, algorithm={"name": "dsgd", "order": "combine-then-adapt"}))  # type: ignore[arg-type]
    assert same(model.state_dict(), plain.state_dict())
    model, inner = FEATURES["ordinary"].start()
    model, optimizer = session.wrap(model, inner)
    after = torch.compile(model, backend="eager", fullgraph=True)
    ordinary(after, optimizer)  # type: ignore[arg-type]
    assert same(model.state_dict(), plain.state_dict())
    assert session.find_wrapped(after) is session.find_wrapped(model)
    assert session.find_wrapped(before).model.module is before


def test_parameters_that_are_given_other_memory(session: Session) -> None:
    """By `.data = `, as for weights that are clipped, or by `.to("cpu:0")`: their values count from then on."""

    def loop(model: Any, optimizer: Any) -> None:
        for inputs, targets in batches():
            mse_loss(model(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
            model[0].weight.data = model[0].weight.data.clamp(-0.1, 0.1)
            model.to("cpu:0")

    plain, wrapped = FEATURES["ordinary"].start(), session.wrap(*FEATURES["ordinary"].start())
    loop(*plain)
    loop(*wrapped)
    assert same(wrapped[0].state_dict(), plain[0].state_dict())
    with session.find_wrapped(wrapped[0]).use_average(0.0) as averaged:
        assert same(averaged.state_dict(), plain[0].state_dict())
