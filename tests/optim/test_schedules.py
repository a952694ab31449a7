"""Refined schedules against their equations, their files, and the schedulers of a loop of the user's own."""

from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import pytest
import torch

from decentral.config.rates import Linear
from decentral.errors import ConfigError, Notice
from decentral.optim.schedules import LinearDecayLR, Norm, RefinedLR, Schedule, measure_gradient_norm, refine_schedule
from tests.support.combinations import for_each


@pytest.mark.filterwarnings("ignore:the refined learning rate peaks")
@for_each(norm=["l1", "l2"], smoothing=[0, 0.1, 0.35, 1], T=[2, 7, 40])
def test_refinement_follows_its_equations(norm: Norm, smoothing: float, T: int) -> None:
    G, half = np.random.default_rng(0).uniform(1, 2, T).tolist(), int(smoothing * T / 2)
    smooth = [median(G[min(abs(s), 2 * (T - 1) - s)] for s in range(t - half, t + half + 1)) for t in range(T)]
    w = [1 / g if norm == "l1" else 1 / g**2 for g in smooth]
    eta = [w[t] * sum(w[t + 1 :]) / sum(w) for t in range(T)]
    assert refine_schedule(G, norm, smoothing).factors == pytest.approx([each / max(eta) for each in eta])


@for_each(size=[1e-200, 3.0])
def test_constant_norms_give_linear_decay(size: float) -> None:
    factors = refine_schedule([size] * 20).factors
    assert factors == pytest.approx([(19 - t) / 19 for t in range(20)])
    assert factors == pytest.approx([Linear(name="linear").factor(t, 19) for t in range(20)])
    assert factors[-1] == 0


def test_shapes() -> None:
    linear = refine_schedule([1] * 40).factors
    assert refine_schedule([1] * 20 + [99] + [1] * 19).factors == linear
    assert np.less(refine_schedule([1] * 30 + [*range(2, 12)]).factors, linear)[1:-1].all()
    warm = refine_schedule([4, 3, 2] + [1] * 37, smoothing=0).factors
    assert warm[0] < warm[1] < warm[2] < warm[3] == 1
    with pytest.warns(Notice, match="peaks only in step"):
        refine_schedule([0.9**t for t in range(40)])


@for_each(
    case=[
        (([1],), "at least 2"),
        (([1, np.inf],), "inf in step 1"),
        (([1, 0],), "gradients of 0"),
        (([1, 1], "l3"), "found norm"),
        (([1, 1], "l2", 10), "found smoothing"),
    ]
)
def test_refusals(case: tuple[Any, str]) -> None:
    with pytest.raises(ConfigError, match=case[1]):
        refine_schedule(*case[0])


def test_files(tmp_path: Path) -> None:
    path, schedule = tmp_path / "rates.txt", Schedule((1 / 3, 1.0, 0.0))
    with pytest.raises(ConfigError, match="cannot read"):
        Schedule.load(path)
    schedule.save(path, "two\nlines")
    assert Schedule.load(path) == schedule
    for text, told in {"": "no factor", "0\n0": "zeros", "1\n-1": "-1", "1\nnan": "nan", "1\n\n1 2": "line 3"}.items():
        path.write_text(text, encoding="utf-16")
        with pytest.raises(ConfigError, match=f"rates.txt: .*{told}"):
            Schedule.load(path)


def test_norms_are_of_all_gradients() -> None:
    parameters = [torch.ones(1, requires_grad=True) for _ in range(3)]
    with pytest.raises(ConfigError, match="no parameter with a gradient"):
        measure_gradient_norm(parameters)
    parameters[0].grad, parameters[1].grad = torch.tensor([3.0]), torch.tensor([-4.0])
    assert (measure_gradient_norm(parameters), measure_gradient_norm(parameters, "l1")) == (5, 7)


@for_each(
    case=[
        (RefinedLR, (Schedule((0.5, 1, 0.2)), 5), [0.5, 0.75, 1, 0.6, 0.2, 0.2]),
        (RefinedLR, (Schedule((0.5, 1, 0)),), [0.5, 1, 0, 0]),
        (LinearDecayLR, (5, 2), [0.5, 0.8, 0.6, 0.4, 0.2, 0, 0]),
    ]
)
def test_schedulers_resume_at_every_step(case: tuple[Any, Any, list[float]], tmp_path: Path) -> None:
    kind, arguments, expected = case
    for step, factor in enumerate(expected):
        optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)], lr=2)
        scheduler = kind(optimizer, *arguments)
        if step:
            for part, state in zip((optimizer, scheduler), torch.load(tmp_path / "saved"), strict=True):
                part.load_state_dict(state)
        assert optimizer.param_groups[0]["lr"] == pytest.approx(2 * factor)
        optimizer.step()
        scheduler.step()
        torch.save([optimizer.state_dict(), scheduler.state_dict()], tmp_path / "saved")
