"""Nodes that claim batches in any order get each batch once."""

from itertools import chain
from random import Random

import pytest
from torch.distributed import HashStore

from decentral.runtime.coordination.data_position import DataPosition


def use_up(position: DataPosition, batches: int, claims: int) -> list[int]:
    numbers = [number for _ in range(claims) for number in position.claim(batches)]
    for number in numbers:
        position.use(number)
    return numbers


@pytest.mark.parametrize("seed", range(20))
def test_each_batch_goes_to_one_node_whatever_their_speeds_and_number(seed: int) -> None:
    random = Random(seed)
    store = HashStore()
    places = random.randint(1, 7)
    batches = random.randint(1, 200)
    present = random.sample(range(places), random.randint(1, places))
    positions = [DataPosition(store, node, places, shares_work=True) for node in present]
    speeds = [8 ** random.random() for _ in positions]
    used: list[int] = []
    while any(position.count_unclaimed(batches) for position in positions):
        used += use_up(random.choices(positions, speeds)[0], batches, 1)
    assert sorted(used) == [*range(batches)]


def test_a_process_that_is_started_again_goes_on_with_what_its_node_had_in_hand() -> None:
    store = HashStore()
    first = DataPosition(store, 0, 2, shares_work=True)
    used = use_up(first, 100, 5)
    assert first.claim(100)
    second = DataPosition(store, 0, 2, shares_work=True)
    assert (first.is_restored, second.is_restored) == (False, True)
    assert sorted(used + use_up(second, 100, 100)) == [*range(100)]


def test_a_new_turn_frees_what_a_failed_node_had_in_hand() -> None:
    store = HashStore()
    failed, *others = (DataPosition(store, node, 3, shares_work=True) for node in range(3))
    used = use_up(failed, 100, 5)
    held = failed.claim(100)
    used += use_up(others[0], 100, 100)
    others[0].publish()
    assert others[0].count_unused(100) == len(held) > 0
    for position in others:
        position.begin_turn(1)
    assert sorted(used + use_up(others[1], 100, 1) + use_up(others[0], 100, 100)) == [*range(100)]


def test_nodes_that_take_the_same_steps_keep_to_their_shares() -> None:
    store = HashStore()
    shares = [use_up(DataPosition(store, node, 3, shares_work=False), 10, 10) for node in range(3)]
    assert [*map(len, shares)] == [3, 3, 4]
    assert [*chain(*shares)] == [*range(10)]
