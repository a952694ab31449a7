"""Each named order visits what it promises, whether or not the batch size divides the number of samples."""

from collections import Counter
from itertools import chain
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from decentral.data.sampler import OrderedBatchSampler
from decentral.errors import ConfigError
from tests.support.combinations import for_each

ORDERS = ["with-replacement", "random-reshuffling", "single-shuffle", "curriculum", "anti-curriculum"]
N = 20
DIFFICULTY = [7 * index % N for index in range(N)]


def build(order: str, size: int = 3, **options: Any) -> OrderedBatchSampler:
    paced: dict[str, Any] = {"difficulty": DIFFICULTY, "batches": 10} if "curriculum" in order else {}
    return OrderedBatchSampler(N, size, order, **paced | options)


@for_each(order=["random-reshuffling", "single-shuffle"], size=[1, 3, 4, 19])
def test_an_epoch_visits_each_sample_once(order: str, size: int) -> None:
    epochs = torch.tensor(list(build(order, size, length=2 * N))).reshape(2 * size, N)
    assert (epochs.sort().values == torch.arange(N)).all()
    assert len(epochs.unique(dim=0)) == (1 if order == "single-shuffle" else len(epochs))


def test_draws_with_replacement_are_uniform_and_independent() -> None:
    batches = list(build("with-replacement", N, length=1000))
    assert torch.tensor(batches).flatten().bincount().tolist() == pytest.approx([1000] * N, rel=0.12)
    assert sum(len({*batch}) for batch in batches) / 1000 == pytest.approx(N * (1 - (1 - 1 / N) ** N), rel=0.015)


@for_each(order=["curriculum", "anti-curriculum"], pacing=["linear", "quadratic"])
def test_a_curriculum_draws_from_exactly_the_admitted(order: str, pacing: str) -> None:
    runs = [list(build(order, 6, pacing=pacing, seed=seed, length=10)) for seed in range(30)]
    for k, batches in enumerate(zip(*runs, strict=True)):
        count = max(6, 4 + (16 * k // 10 if pacing == "linear" else 16 * k * k // 100))
        admitted = range(count) if order == "curriculum" else range(N - count, N)
        assert {DIFFICULTY[index] for index in chain(*batches)} == {*admitted}
        assert all(len({*batch}) == 6 for batch in batches)
    assert list(build(order, length=30))[10:] == list(build("random-reshuffling", length=20))


def test_ties_do_not_favor_the_first_samples() -> None:
    firsts = [next(iter(build("curriculum", difficulty=[1] * N, seed=seed))) for seed in range(50)]
    assert {*chain(*firsts)} == {*range(N)}


@for_each(order=ORDERS[1:])
def test_a_batch_is_at_most_all_samples(order: str) -> None:
    assert list(build(order, 50)) == [[*range(N)]]


@for_each(order=[*ORDERS, "default"])
def test_a_batch_depends_on_seed_node_and_number_alone(order: str) -> None:
    whole, sampler = list(build(order, length=30)), build(order, length=1)
    for number in reversed(range(30)):
        sampler.taken = number
        assert list(sampler) == [whole[number]]
    assert list(build(order, length=30, seed=1))[:10] != whole[:10] != list(build(order, length=30, node=1))[:10]


@for_each(order=ORDERS)
def test_a_loader_resumes_within_an_epoch(order: str) -> None:
    def read(sampler: OrderedBatchSampler) -> list[list[int]]:
        loader = DataLoader(TensorDataset(torch.arange(N)), batch_sampler=sampler)
        return [batch.tolist() for _ in range(2) for (batch,) in loader]

    whole, stopped, resumed = read(build(order)), build(order), build(order)
    first = next(iter(stopped))
    resumed.load_state_dict(stopped.state_dict())
    assert [first, *read(resumed)] == whole
    assert len(whole) == 2 * len(resumed) == 14


def test_a_node_keeps_to_its_indices() -> None:
    assert Counter(chain(*OrderedBatchSampler(range(1, 12, 4), 2, length=3))) == {1: 2, 5: 2, 9: 2}


@for_each(
    case=[
        ({"order": "single-shufle"}, "did you mean 'single-shuffle'"),
        ({"samples": 0}, "no samples"),
        ({"samples": TensorDataset(torch.ones(3))}, "type TensorDataset"),
        ({"samples": torch.ones(3, dtype=torch.bool)}, "integer indices"),
        ({"batch_size": 0}, "batch_size=0"),
        ({"seed": -1}, "seed=-1"),
        ({"start": 0.5}, "start: unknown key"),
        ({"difficulty": [1, 2]}, "changes nothing"),
        ({"order": "curriculum"}, "no difficulty"),
        ({"order": "curriculum", "difficulty": [1]}, "shape"),
        ({"order": "curriculum", "difficulty": [1, torch.nan]}, "NaN"),
        ({"order": "curriculum", "teacher_steps": 3}, "trains no teacher"),
    ]
)
def test_refusals(case: tuple[dict[str, Any], str]) -> None:
    with pytest.raises(ConfigError, match=case[1]):
        OrderedBatchSampler(**{"samples": 2, "batch_size": 1, **case[0]})
