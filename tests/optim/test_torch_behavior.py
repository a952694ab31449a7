"""What every torch optimizer does, in a loop that knows nothing of gossip."""

from copy import deepcopy
from functools import cache
from io import BytesIO
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import LBFGS, SGD
from torch.optim.lr_scheduler import LambdaLR

from decentral import optim
from tests.optim.cases import CASES
from tests.optim.small_problem import build, differentiate, draw, flat, train
from tests.support.combinations import for_each

each_case = for_each(case=CASES)


@cache
def train_anew(case: str, steps: int = 7, **changes: Any) -> Tensor:
    return train(model := draw(), build(case, model.parameters(), **changes), steps)


def test_every_optimizer_has_a_case() -> None:
    assert {type(build(case, draw().parameters())).__name__ for case in CASES} | {"Muon"} == set(optim.__all__)


@each_case
def test_a_closure_gives_the_same_steps_and_a_hook_sees_each_once(case: str) -> None:
    optimizer, calls = build(case, (model := draw()).named_parameters()), []
    optimizer.register_step_post_hook(lambda *_: calls.append(1))
    with torch.no_grad():
        losses = [optimizer.step(lambda: differentiate(model)) for _ in range(7)]
    assert torch.equal(flat(model), train_anew(case))
    assert losses[-1] < losses[0]
    assert len(calls) == 7


@pytest.mark.parametrize(
    ("case", "dtype"),
    [
        *((case, torch.bfloat16) for case in CASES if case != "m-fac"),
        *(pytest.param(case, torch.float32, marks=[pytest.mark.long] * (case != "m-fac")) for case in CASES),
    ],
    ids=str,
)
def test_a_copy_and_a_saved_state_go_on_with_the_same_bits(case: str, dtype: torch.dtype) -> None:
    train(model := draw().to(dtype), optimizer := build(case, model.parameters()), 5)
    copied, other, file = deepcopy((model, optimizer)), draw(1).to(dtype), BytesIO()
    train(other, loaded := build(case, other.parameters(), lr=0.001), 1)
    torch.save(optimizer.state_dict(), file)
    loaded.load_state_dict(torch.load(BytesIO(file.getvalue())))
    other.load_state_dict(model.state_dict())
    assert torch.equal(train(model, optimizer, 4), train(*copied, 4))
    assert torch.equal(flat(model), train(other, loaded, 4))


@each_case
def test_a_scheduler_sets_the_rate_also_after_loading(case: str) -> None:
    optimizer = build(case, (model := draw()).parameters())
    optimizer.load_state_dict(optimizer.state_dict())
    LambdaLR(optimizer, lambda _: 0.5)
    assert torch.equal(train(model, optimizer), train_anew(case, lr=CASES[case]["lr"] / 2))
    assert not torch.equal(flat(model), train_anew(case))


@each_case
def test_groups_have_their_own_rates_and_parameters_without_gradients_stay(case: str) -> None:
    model, start, unused = draw(), draw(), nn.Parameter(torch.eye(3))
    optimizer = build(case, [{"params": [unused, model[3].weight]}, {"params": model[3].bias, "lr": 0.0}])
    optimizer.step()
    train(model, optimizer, 2)
    optimizer.add_param_group({"params": model[0].parameters()})
    train(model, optimizer)
    assert list(map(torch.equal, model.parameters(), start.parameters())) == [False, False, False, True]
    assert torch.equal(unused, torch.eye(3))


@each_case
def test_parameters_may_be_replaced_before_the_first_step_and_moved_at_any_time(case: str) -> None:
    optimizer = build(case, (model := draw(1)).parameters())
    assert torch.equal(flat(model), flat(draw(1)))
    assert not optimizer.state
    model.load_state_dict(draw().state_dict())
    for _ in range(7):
        train(model, optimizer, 1)
        for x in model.parameters():
            old, x.data = x.data, x.data.clone()
            old.fill_(torch.nan)
            x.grad.fill_(torch.nan)
    assert torch.equal(flat(model), train_anew(case))


@for_each(case=CASES, value=[0.0, torch.nan])
def test_gradients_of_zero_do_no_harm_and_those_of_nan_show_in_the_model(case: str, value: float) -> None:
    optimizer = build(case, (model := draw()).parameters())
    for x in model.parameters():
        x.grad = torch.full_like(x, value)
    optimizer.step()
    assert flat(model).isfinite().all() == (value == 0)


@pytest.mark.parametrize(
    ("name", "option", "value"),
    [
        ("AdaBelief", "eps", 0),
        ("DiffGrad", "betas", 0.9),
        ("AdaGradNorm", "lr", float("nan")),
        ("AdaGradNorm", "initial_accumulator_value", 0),
        ("MFAC", "history", 2.5),
        ("MFAC", "damping", 0),
        ("FRUGAL", "density", 25),
        ("FRUGAL", "subspace", "column"),
        ("FRUGAL", "every", 0),
        ("RotationalSGD", "momentum", 1),
        ("RotationalAdamW", "weight_decay", 0),
        ("RotationalLion", "angle_beta", "high"),
    ],
)
def test_a_bad_option_of_a_group_is_refused(name: str, option: str, value: Any) -> None:
    with pytest.raises(ValueError, match=f"found {option}={value!r}; required: "):
        getattr(optim, name)([{"params": draw().parameters(), option: value}])


@pytest.mark.parametrize(
    ("case", "keys"), [("adabelief", {"exp_avg_var"}), ("diffgrad", {"exp_avg_sq", "previous_grad"})]
)
def test_variants_of_adam_keep_the_keys_of_their_saved_states(case: str, keys: set[str]) -> None:
    train(model := draw(), optimizer := build(case, model.parameters()))
    saved = optimizer.state_dict()
    assert set(saved["state"][0]) == {"exp_avg", *keys}
    assert saved["param_groups"][0]["step"] == 7


def test_other_mistakes_are_refused() -> None:
    model = draw().bfloat16()
    with pytest.raises(TypeError, match="found a generator; required: an optimizer"):
        optim.Lookahead(model.parameters())
    with pytest.raises(ValueError, match="without slow weights"):
        optim.Lookahead(inner := SGD(model.parameters())).load_state_dict(inner.state_dict())
    with pytest.raises(ValueError, match="history=512 and 3"):
        optim.MFAC(model[0].parameters()).add_param_group({"params": model[3].parameters(), "history": 3})
    with pytest.raises(RuntimeError, match="16 bits"):
        train(model, optim.MFAC(model.parameters()))
    model[3].weight.grad = model[3].weight.grad.to_sparse()
    with pytest.raises(RuntimeError, match="sparse"):
        optim.FRUGAL(model.parameters()).step()


def test_lookahead_passes_the_closure_on() -> None:
    one, other = draw(), draw()
    LBFGS(one.parameters(), max_iter=3).step(lambda: differentiate(one))
    optim.Lookahead(LBFGS(other.parameters(), max_iter=3), 1, 0.5).step(lambda: differentiate(other))
    assert torch.allclose(flat(other), (flat(one) + flat(draw())) / 2, atol=1e-6)
