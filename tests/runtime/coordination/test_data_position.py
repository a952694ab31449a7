"""Nodes that claim batches in any order get each batch once."""

from itertools import chain
from random import Random

import pytest
from torch.distributed import HashStore

from decentral.runtime.coordination.data_position import DataPosition, deal, join_spans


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


@pytest.mark.parametrize("seed", range(20))
def test_dealt_shares_are_equal_and_have_what_is_not_used(seed: int) -> None:
    """Each node has a store of its own, as if no write had reached another replica yet."""
    random = Random(seed)
    batches, nodes = random.randint(1, 60), random.randint(1, 7)
    used = random.sample(range(batches), random.randint(0, batches))
    shares = []
    for node, share in enumerate(deal(join_spans((number, number + 1) for number in used), batches, nodes)):
        position = DataPosition(HashStore(), node, nodes, shares_work=True)
        position.claim(batches)
        position.take_share(share)
        shares.append(use_up(position, batches, batches))
    assert sorted(chain(used, *shares)) == [*range(batches)]
    assert max(map(len, shares)) - min(map(len, shares)) <= 1


def test_nodes_that_take_the_same_steps_keep_to_their_shares() -> None:
    store = HashStore()
    shares = [use_up(DataPosition(store, node, 3, shares_work=False), 10, 10) for node in range(3)]
    assert [*map(len, shares)] == [3, 3, 4]
    assert [*chain(*shares)] == [*range(10)]
