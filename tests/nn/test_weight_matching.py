"""Weight matching in plain PyTorch: which units it finds, that it keeps functions, and what it recovers."""

from collections.abc import Mapping
from copy import deepcopy
from itertools import permutations
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decentral import config
from decentral.errors import ConfigError
from decentral.experiment.tasks.objective import build_layout
from decentral.nn import WeightMatching
from decentral.nn.axis_rules import find_tensors
from decentral.nn.permutation_search import solve_assignment
from decentral.nn.unit_tracing import trace_units
from tests.nn.matched_models import IMAGES, MODELS, ROWS, TEXTS, around, built_in, residual
from tests.support.combinations import for_each


@pytest.fixture(autouse=True)
def _seed() -> None:
    torch.manual_seed(0)


def predict(model: nn.Module, weights: Mapping[str, Tensor], inputs: Tensor) -> Tensor:
    model.load_state_dict(weights)
    return next(find_tensors(model(inputs)))


@for_each(name=MODELS)
def test_the_trace_alone_finds_the_units(name: str) -> None:
    build, inputs, counts = MODELS[name]
    model = build()
    assert [units.count for units in trace_units(model, lambda: model(inputs))] == counts


@for_each(name=MODELS)
def test_permuted_copies_are_recovered_and_average_to_the_original(name: str) -> None:
    build, inputs, counts = MODELS[name]
    model, inputs = build().double(), inputs.double() if inputs.is_floating_point() else inputs
    matching, original = WeightMatching(model, inputs), model.state_dict()
    assert [units.count for units in matching.layers] == counts
    for tensor in filter(torch.is_floating_point, original.values()):
        tensor.add_(torch.rand_like(tensor) - 0.5, alpha=0.3)
    other = deepcopy(model).eval()
    expected = predict(other, original, inputs)
    copies = [matching.permute(model, {units: units.draw_order() for units in matching.layers}) for _ in range(2)]
    for copy in copies:
        torch.testing.assert_close(predict(other, copy, inputs), expected, rtol=0, atol=1e-12)
        torch.testing.assert_close(matching.permute(copy, matching.match(copy, model)), original, rtol=0, atol=0)
    torch.testing.assert_close(predict(other, matching.average(copies), inputs), expected, rtol=0, atol=1e-12)
    plain = {key: torch.stack([copy[key] for copy in copies]).double().mean(0) for key in original}
    assert (predict(other, plain, inputs) - expected).abs().max() > 0.01


@for_each(seed=range(5))
def test_no_other_order_of_one_layer_is_closer(seed: int) -> None:
    torch.manual_seed(seed)
    first, second = (nn.Sequential(nn.Linear(5, 4), nn.Linear(4, 4), nn.Linear(4, 3)) for _ in range(2))
    a, b = ([p.detach().double().numpy() for p in model.parameters()] for model in (first, second))

    def measure(p: list[int], q: list[int]) -> float:
        permuted = [b[0][p], b[1][p], b[2][q][:, p], b[3][q], b[4][:, q], b[5]]
        return float(sum(((x - y) ** 2).sum() for x, y in zip(a, permuted, strict=True)))

    p, q = (order.tolist() for order in WeightMatching(first, ROWS).match(second, first).values())
    assert measure(p, q) == min(min(measure([*other], q), measure(p, [*other])) for other in permutations(range(4)))
    assert measure(p, q) < measure([0, 1, 2, 3], [0, 1, 2, 3])


@for_each(groups=(1, 2, 3))
def test_the_assignment_is_the_best_that_keeps_groups_together(groups: int) -> None:
    similarity, size = torch.randn(6, 6).double(), 6 // groups
    allowed = [p for p in permutations(range(6)) if len({(i // size, j // size) for i, j in enumerate(p)}) == groups]
    best = max(allowed, key=lambda p: similarity.numpy()[range(6), p].sum())
    assert solve_assignment(similarity, groups).tolist() == [*best]


@for_each(value=(0.0, 1.0, torch.nan, torch.inf))
def test_equal_units_and_diverged_models_stay(value: float) -> None:
    model = residual()
    matching = WeightMatching(model, IMAGES)
    constant = {name: torch.full_like(p, value) for name, p in model.named_parameters()}
    assert matching.count_moved(matching.match(constant, model)) == 0


def test_samples_show_what_the_trace_cannot_see_even_behind_zeros() -> None:
    def hide(m: Any, h: Tensor) -> Any:
        with torch._C.DisableTorchFunction():
            first = h[:, :1].clone()
        return h + m.gate * first

    model = around(hide, gate=nn.Parameter(torch.zeros(1)))
    assert [units.count for units in trace_units(model, lambda: model(ROWS))] == [12, 7]
    assert [units.count for units in WeightMatching(model, ROWS).layers] == [7]


@for_each(dtype=(torch.float32, torch.bfloat16))
def test_model_and_random_numbers_stay_as_they_are(dtype: torch.dtype) -> None:
    model = around(lambda m, h: m.norm(nn.functional.dropout(h, 0.0)) + torch.rand(()), norm=nn.BatchNorm1d(12))
    before, random = deepcopy(model.to(dtype).state_dict()), torch.get_rng_state()
    with torch.inference_mode():
        assert WeightMatching(model, x=ROWS.to(dtype)).unit_count == 19
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert model.training
    assert torch.equal(random, torch.get_rng_state())


def test_units_of_parameters_outside_the_vector_stay() -> None:
    model = around(lambda _, h: h)
    layout = [block for block in build_layout(model) if block.name != "a.bias"]
    assert WeightMatching(model, ROWS).for_layout(layout).unit_count == 7


def test_refusals_are_one_line() -> None:
    model = around(lambda _, h: h)
    matching = WeightMatching(model, ROWS)
    calls: dict[str, Any] = {
        "no units of Linear": lambda: WeightMatching(nn.Linear(5, 3), ROWS),
        "no units of RecurrentModel": lambda: WeightMatching(built_in(config.GRU(name="gru"), (6,)), TEXTS),
        "no inputs": lambda: WeightMatching(model),
        "example inputs.*shapes": lambda: WeightMatching(model, IMAGES),
        "NaN": lambda: WeightMatching(model, ROWS * torch.nan),
        "no use of parameter d.weight": lambda: WeightMatching(around(lambda _, h: h, d=nn.Linear(12, 2)), ROWS),
        "one architecture": lambda: matching.average([model, residual()]),
        "no list of models": lambda: matching.average([]),
        "no trained parameter": lambda: matching.for_layout(build_layout(residual())),
    }
    for text, call in calls.items():
        with pytest.raises(ConfigError, match=text) as caught:
            call()
        assert "\n" not in str(caught.value)


def test_copies_are_recovered_where_a_descent_from_the_identity_gets_stuck() -> None:
    """With one input, one output and no biases, little tells units apart before their neighbors are in order."""
    model = nn.Sequential(*(nn.Linear(a, b, bias=False) for a, b in ((1, 8), (8, 8), (8, 8), (8, 8), (8, 1))))
    matching = WeightMatching(model, ROWS[:, :1])
    for _ in range(10):
        copy = matching.permute(model, {units: units.draw_order() for units in matching.layers})
        torch.testing.assert_close(matching.permute(copy, matching.match(copy, model)), model.state_dict())
