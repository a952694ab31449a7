"""Under an outer momentum, a recipe for DDP keeps its meaning: its clipping, and a list of optimizers."""

from collections.abc import Sequence
from copy import deepcopy
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import nn

from decentral.algorithms.updates.clipping import ClipHistory
from decentral.experiment.run import simulate
from decentral.integrations.loop.session import Session
from decentral.interface.local_problem import ScaledGradient
from decentral.interface.optimizer import TorchOptimizerFactory
from tests.algorithms.laws.methods import prepare_run
from tests.integrations.loop.every_method import in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = [IGNORE_NOTICES_OF_METHODS, pytest.mark.filterwarnings("ignore:.* the same first gradient")]
AUTO = {"name": "streaming", "outer_momentum": "auto"}
EACH_STEP = AUTO | {"schedule": {"pass_steps": 1}}
FACTOR = 2 ** (1 / 3)


def step_with_lengths(model: nn.Module, optimizer: Any, lengths: Sequence[float], threshold: float) -> list[float]:
    """Step with gradients of some lengths, each the mean of two passes; return the lengths that SGD has got."""
    found = []
    for length in lengths:
        optimizer.zero_grad()
        for _ in range(2):
            model(length * torch.tensor([0.6, 0.8])).backward()
        model.weight.grad /= 2
        nn.utils.clip_grad_norm_(model.parameters(), threshold)
        optimizer.step()
        found.append(float(model.weight.grad.norm()))
    return found


@pytest.mark.parametrize(
    ("threshold", "options", "expected"),
    [
        (1, {}, [1, 0.5, 1.1, FACTOR]),
        (9, {}, [3, 0.5, 1.1, 3]),
        (1, {"keep_optimizer": True}, [1, 0.5, 1, 1]),
        (1, {"outer_momentum": None}, [1, 0.5, 1, 1]),
    ],
)
def test_sgd_is_clipped_at_a_higher_threshold_also_after_a_resume(
    threshold: float, options: dict[str, Any], expected: list[float]
) -> None:
    def work(session: Session) -> list[float]:
        def wrap(model: nn.Module) -> Any:
            return session.wrap(model, torch.optim.SGD(model.parameters(), 0.1), algorithm=EACH_STEP | options)[1]

        model = nn.Linear(2, 1, bias=False)
        found = step_with_lengths(model, wrap(model), [3, 0.5], threshold)
        saved = deepcopy(session.find_wrapped(model).state_dict())
        resumed = nn.Linear(2, 1, bias=False)
        optimizer = wrap(resumed)
        resumed.load_state_dict(model.state_dict())
        session.find_wrapped(resumed).load_state_dict(saved)
        return found + step_with_lengths(resumed, optimizer, [1.1, 3], threshold)

    assert in_sessions(work, 2) == [pytest.approx(expected, rel=1e-5)] * 2


def test_an_overflow_or_a_gradient_of_zeros_leaves_the_threshold_known() -> None:
    history = ClipHistory.start_on(torch.device("cpu"))
    gradients = torch.tensor([0, 1, torch.inf, torch.nan, 0, 1])
    for gradient, divisor in zip(gradients, torch.tensor([1, 5, 5, 5, torch.nan, 5]), strict=True):
        history.loosen_(ScaledGradient([gradient], divisor), 2)
    assert gradients[[0, 1, 4, 5]].tolist() == [0, 1, 0, 2]


def test_max_grad_norm_is_raised_in_the_same_way() -> None:
    lengths = []

    class RecordingSGD(torch.optim.SGD):
        def step(self) -> None:
            lengths.append(float(self.param_groups[0]["params"][0].grad.norm()))

    task = {"data": "quadratics", "model": {"name": "linear", "bias": False}, "max_grad_norm": 0.01, "diagnostics": []}
    prepared = prepare_run(task | {"nodes": 2, "rounds": 2, "algorithm": EACH_STEP, "topology": "complete"})
    algorithm = replace(prepared.algorithm, local=TorchOptimizerFactory(RecordingSGD, {"lr": 0.1}))
    simulate(replace(prepared, algorithm=algorithm), lambda _: None)
    assert lengths == pytest.approx([0.01, 0.01, 0.01 * FACTOR, 0.01 * FACTOR], rel=1e-4)


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="Muon needs torch 2.9")
def test_optimizers_beside_muon_each_keep_the_rest_of_their_momentum() -> None:
    def work(session: Session) -> list[dict[str, Any]]:
        model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1, bias=False))
        first, second, third = ([parameter] for parameter in model.parameters())
        optimizers = [torch.optim.Muon(first, 1), torch.optim.AdamW(second, 1), torch.optim.SGD(third, 1, 0.9)]
        seen: list[dict[str, Any]] = []
        for optimizer in optimizers:
            optimizer.register_step_pre_hook(lambda stepping, *_: seen.append({**stepping.param_groups[0]}))
        _, joint = session.wrap(model, optimizers, algorithm=EACH_STEP)
        model(torch.ones(2)).backward()
        joint.step()
        return seen

    (muon, adam, sgd), _ = in_sessions(work, 2)
    factor = FACTOR**0.01  # in the first of a hundred steps
    assert [muon["momentum"], adam["betas"][0], sgd["momentum"]] == pytest.approx([0.9, 0.8, 0.8])
    assert [muon["lr"], adam["lr"], sgd["lr"]] == pytest.approx([factor / 2, factor / 2, 1])
    assert [muon["weight_decay"], adam["weight_decay"]] == pytest.approx([0.1 / factor, 0.01 / factor])


@pytest.mark.parametrize("algorithm", [EACH_STEP, AUTO], ids=["scheduled", "free"])
def test_a_state_without_an_outer_momentum_gets_one(algorithm: Any) -> None:
    """Releases saved none for lists of optimizers, whose smaller inner rate now relies on it."""

    def work(session: Session) -> list[bool]:
        model = nn.Linear(2, 1, bias=False)
        _, optimizer = session.wrap(model, torch.optim.RMSprop(model.parameters()), algorithm=algorithm)
        step_with_lengths(model, optimizer, [1, 2], 9)
        saved = deepcopy(session.find_wrapped(model).state_dict())
        saved["method"] = saved["method"].replace("(", "(_moves_momentum=False, ", 1)  # as they described it
        resumed = nn.Linear(2, 1, bias=False)
        _, optimizer = session.wrap(resumed, torch.optim.Adam(resumed.parameters()), algorithm=algorithm)
        resumed.load_state_dict(model.state_dict())
        wrapped = session.find_wrapped(resumed)
        wrapped.load_state_dict(saved)
        had_none = wrapped.replica.state.mixer.momentum is None
        step_with_lengths(resumed, optimizer, [1, 2], 9)
        return [had_none, wrapped.replica.state.mixer.momentum is None]

    assert in_sessions(work, 2) == [[True, False]] * 2
