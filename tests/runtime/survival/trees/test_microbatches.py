"""The shares of a step's microbatches, against a search of all shares."""

from itertools import chain, product
from random import Random

import pytest

from decentral.runtime.survival.trees import microbatches
from decentral.runtime.survival.trees.microbatches import Pace, divide


def test_shares_keep_the_claims_and_end_soonest() -> None:
    random = Random(0)
    for _ in range(100):
        count = random.randint(1, 6)
        seconds = {1: 1.0, 4: random.choice([1.0, 2.0, 3.5]), 5: random.choice([1.0, 1.5, 9.0])}
        owners = [random.choice([None, None, *seconds]) for _ in range(count)]
        claims = {node: [number for number in range(count) if owners[number] == node] for node in seconds}
        shares = divide(count, claims, seconds)
        assert sorted(chain(*shares.values())) == [*range(count)]
        assert all(shares[node][: len(claims[node])] == claims[node] for node in seconds)
        ways = product(*([*seconds] if owner is None else [owner] for owner in owners))
        best_s = min(max(way.count(node) * seconds[node] for node in seconds) for way in ways)
        assert max(len(shares[node]) * seconds[node] for node in seconds) == best_s


def test_noise_moves_no_work() -> None:
    assert divide(40, {0: [], 1: []}, {0: 1.2, 1: 1.0}) == {0: [*range(0, 40, 2)], 1: [*range(1, 40, 2)]}


def test_a_node_that_was_too_slow_for_any_work_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(microbatches, "monotonic", iter([0.0, 50.0]).__next__)
    pace = Pace()
    pace.begin()
    shares = [divide(4, {0: [], 1: []}, {0: 1.0, 1: pace.pop_seconds()})[1] for _ in range(40)]
    assert not shares[0]
    assert shares[-1]
