"""The k largest are the k largest, whatever the sample said, and indices come back as they were written."""

from unittest.mock import Mock

import numpy as np
import pytest
import torch

from decentral.primitives.indices import count_index_bytes, pack_indices, unpack_indices
from decentral.primitives.loops import selection as loops
from decentral.primitives.loops.selection import SAMPLE_SIZE
from decentral.primitives.selection import select_largest
from tests.support.combinations import for_each, for_each_row

IGNORED_BITS = {"float32": 0, "float32, coarse": 16, "float64": 0}
D = 12 * SAMPLE_SIZE + 5  # more than the sample, and no multiple of anything


def vectors(d: int, number: type) -> dict[str, np.ndarray]:
    random = np.random.default_rng(d)
    normal = random.standard_normal(d)
    period = np.arange(d) % (d // SAMPLE_SIZE + 1) == 0
    shapes = {
        "normal": normal,
        "sorted": np.sort(normal),
        "all the same": np.full(d, -0.5),
        "zeros": np.zeros(d),
        "mostly ties": np.sign(normal) * (1 + (normal > 2)),
        "a few spikes": np.where(np.arange(d) % 9973 == 0, 1e6 * normal, 0),
        "a period near the sample's": np.where(period, normal, 1e-3 * normal),
        "one stretch": np.where(np.arange(d) < d // 100, normal, 0),
    }
    return {name: x.astype(number) for name, x in shapes.items()}


@pytest.mark.parametrize("k", [1, 100, D // 100, D // 2, D])
@pytest.mark.parametrize("kind", IGNORED_BITS)
@pytest.mark.diagonal
def test_the_largest_are_found(kind: str, k: int) -> None:
    for name, u in vectors(D, np.float32 if "32" in kind else np.float64).items():
        keys = np.abs(u).view(f"i{u.itemsize}") >> IGNORED_BITS[kind]
        expected = np.sort(np.argsort(-keys, kind="stable")[:k])
        indices, values, nonfinite = select_largest(torch.from_numpy(u), k, D, None, IGNORED_BITS[kind])
        np.testing.assert_array_equal(indices, expected, err_msg=name)
        np.testing.assert_array_equal(values, u[expected], err_msg=name)
        assert nonfinite == 0


@pytest.mark.parametrize("threshold", [4.0, 0.5])
def test_a_sample_that_misleads_costs_time_alone(threshold: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """A threshold that far too few numbers reach, and one that far more reach than there is room for."""
    estimate = Mock(return_value=(np.float32(threshold),) * 2)
    monkeypatch.setattr(loops, "_estimate_threshold", estimate)
    u = vectors(D, np.float32)["normal"]
    indices, _, _ = select_largest(torch.from_numpy(u), 500, D)
    np.testing.assert_array_equal(indices, np.sort(np.argsort(-np.abs(u), kind="stable")[:500]))
    assert estimate.call_count == 1


@for_each(d=[1, 255, 256, 257, 65_535, 65_536, 65_537, 1_000_003])
def test_indices_at_the_ends_of_their_range(d: int) -> None:
    for indices in ([0], [d - 1], sorted({0, d // 2, d - 1}), range(max(0, d - 300), d), range(min(d, 300))):
        found, is_wrong = unpack_indices(pack_indices(torch.tensor(indices), d), len(indices), d)
        assert (found.tolist(), is_wrong.item()) == ([*indices], 0)


def test_indices_take_about_nine_bits() -> None:
    assert count_index_bytes(100_000, 10_000_000) == 100_000 + (100_000 + 39_062 + 1 + 7) // 8
    assert count_index_bytes(100, 10_000_000) == 200 + (100 + 152 + 1 + 7) // 8


@for_each_row(("size", "count"), [(1, 1), (300, 30), (70_000, 3), (70_000, 7000), (300, 300)])
def test_of_all_ways_to_say_indices_only_the_writers_is_read(size: int, count: int) -> None:
    """Whatever is read is ascending and in range, and written again gives the same bytes."""
    random = np.random.default_rng(count)
    message = pack_indices(torch.from_numpy(np.sort(random.choice(size, count, replace=False))), size)
    read = 0
    for _ in range(300):
        forged = message.clone()
        forged.numpy()[random.integers(0, len(forged), 2)] ^= (1 << random.integers(0, 8, 2)).astype(np.uint8)
        found, is_wrong = unpack_indices(forged, count, size)
        assert found.max() < size
        if not is_wrong:
            read += 1
            assert (found.diff() > 0).all()
            assert torch.equal(pack_indices(found, size), forged)
    assert read < 300
