"""Weighted sums give the bits of the plain expression, whichever vector is the target."""

from math import fsum

import numpy as np
import pytest
import torch

from decentral.interface.peer import weighted_sum
from decentral.primitives import weighted_sum as sums
from decentral.primitives.loops.chunks import CHUNK
from decentral.primitives.weighted_sum import add_weighted_, discard_rounding, once_warm, sum_into, warm_up
from tests.support.combinations import for_each

DTYPES = [torch.float32, torch.float64]


@pytest.fixture(params=["torch", "compiled"], autouse=True)
def loops(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run each test before and after the compiled loops are loaded."""
    monkeypatch.setattr(sums, "_is_warm", False)
    if request.param == "compiled":
        warm_up(torch.float32)


@for_each(count=[1, 2, 3, 4, 9], size=[0, 1, 7, CHUNK, 3 * CHUNK + 5], dtype=DTYPES)
def test_a_sum_is_rounded_as_numpy_rounds_it(dtype: torch.dtype, size: int, count: int) -> None:
    random = np.random.default_rng(count)
    vectors = [torch.from_numpy(random.standard_normal(size)).to(dtype) for _ in range(count)]
    weights = random.standard_normal(count).tolist()
    scalar = vectors[0].numpy().dtype.type
    first, differences = vectors[0].numpy(), np.zeros(size, dtype=scalar)
    for weight, vector in zip(weights[1:], vectors[1:], strict=True):
        differences = differences + scalar(weight) * (first - vector.numpy())
    expected = scalar(fsum(weights)) * first - differences
    plain = sum(weight * vector.double().numpy() for weight, vector in zip(weights, vectors, strict=True))
    np.testing.assert_allclose(expected, plain, atol=100 * np.finfo(scalar).eps)
    for target in (None, *range(count)):
        own = [vector.clone() for vector in vectors]
        out = torch.empty(size, dtype=dtype) if target is None else own[target]
        once_warm(sum_into)(out, weights, own)
        assert out.numpy().tobytes() == expected.tobytes(), target


@pytest.mark.parametrize("dtype", DTYPES)
def test_a_sum_begins_with_the_largest_weight_and_goes_on_by_node(dtype: torch.dtype) -> None:
    vectors = {j: torch.randn(50, generator=torch.Generator().manual_seed(j), dtype=dtype) for j in (3, 0, 2)}
    weights = {3: 0.5, 0: 0.2, 2: 0.3}
    expected = torch.empty(50, dtype=dtype)
    sum_into(expected, [0.5, 0.2, 0.3], [vectors[3], vectors[0], vectors[2]])
    assert torch.equal(weighted_sum(weights, vectors, out=vectors[2]), expected)


@for_each(count=[1, 2, 3, 7], dtype=[*DTYPES, torch.bfloat16], step=[1, 2])
def test_equal_vectors_keep_their_bits(dtype: torch.dtype, count: int, step: int) -> None:
    x = torch.randn(200, generator=torch.Generator().manual_seed(0), dtype=dtype)[::step]
    x[:2] = torch.tensor([-0.0, 0.0])
    weights, vectors = dict.fromkeys(range(count), 1 / count), dict.fromkeys(range(count), x)
    mean = weighted_sum(weights, vectors, out=torch.empty_like(x))
    assert torch.equal(mean.view(torch.uint8), x.contiguous().view(torch.uint8))
    assert not weighted_sum(weights | {0: 1 / count - 1}, vectors, out=mean).any()


@for_each(count=[1, 2, 3, 7])
def test_torchs_operations_give_the_bits_of_the_fused_sum(count: int) -> None:
    """A GPU takes them."""
    strided = dict(enumerate(torch.randn(100, count + 1, generator=torch.Generator().manual_seed(0)).T))
    weights = {j: (j + 1) / 11 for j in range(count)}
    fused_sum = weighted_sum(weights, {j: vector.contiguous() for j, vector in strided.items()}, torch.empty(100))
    assert torch.equal(weighted_sum(weights, strided, out=strided[count]), fused_sum)


@for_each(count=[3, 7, 100], dtype=DTYPES)
def test_only_the_rounding_of_a_mean_is_discarded(dtype: torch.dtype, count: int) -> None:
    x = torch.randn(CHUNK + 9, generator=torch.Generator().manual_seed(0), dtype=dtype)
    mean = sum([x] * (count - 1), x) / count
    assert not torch.equal(mean, x)
    assert torch.equal(discard_rounding(mean, x, count, out=mean), x)
    moved = x * (1 + (count + 4) * torch.finfo(dtype).eps)
    moved[:2] = torch.tensor([torch.nan, torch.inf])
    torch.testing.assert_close(discard_rounding(moved, x, count, out=x), moved, rtol=0, atol=0, equal_nan=True)


@for_each(narrow=[torch.bfloat16, torch.float16], dtype=DTYPES)
def test_differences_of_16_bits_are_what_torch_computes(dtype: torch.dtype, narrow: torch.dtype) -> None:
    every = torch.arange(-(2**15), 2**15, dtype=torch.int16).view(narrow)
    vectors, own = [every, every.roll(77)], every.roll(-3)
    x, strided = torch.ones(len(every), dtype=dtype), torch.ones(2 * len(every), dtype=dtype)[::2]
    for target in (x, strided):
        add_weighted_(target, [0.3, 1 / 3], vectors, own)
    torch.testing.assert_close(x, strided, rtol=0, atol=0, equal_nan=True)


def test_a_write_is_seen() -> None:
    """numba writes past torch's count of writes.

    That count reveals a payload that is mixed in place between Post and Collect, and a model that is moved before its
    gradient.
    """
    out = torch.zeros(3)
    before = out._version
    weighted_sum({0: 0.5, 1: 0.5}, {0: out, 1: torch.ones(3)}, out=out)
    assert out._version > before


def test_other_vectors_take_torchs_operations() -> None:
    """Half precision, strided and meta tensors are summed by torch; a dry run has no numbers at all."""
    half = torch.tensor([1.0, 2.0], dtype=torch.bfloat16)
    strided = torch.arange(6.0)[::3]
    assert weighted_sum({0: 0.5, 1: 2.0}, {0: half, 1: half}, out=torch.empty_like(half)).tolist() == [2.5, 5.0]
    assert weighted_sum({0: 2.0}, {0: strided}, out=strided).tolist() == [0.0, 6.0]
    assert weighted_sum({0: 2.0}, {0: torch.empty(3, device="meta")}, out=torch.empty(3, device="meta")).is_meta


@for_each(size=[1, CHUNK, 2 * CHUNK + 3], count=[0, 1, 4], wide=[False, True])
def test_flow_is_what_torch_computes(size: int, count: int, wide: bool) -> None:
    generator = torch.Generator().manual_seed(0)
    own, total = torch.randn(size, generator=generator), torch.randn(size, generator=generator)
    total = total.double() if wide else total
    vectors = [torch.randn(size, generator=generator) for _ in range(count)]
    weights = [0.1, 0.3, 0.35, 0.2][:count]
    expected = total.clone()
    for weight, vector in zip(weights, vectors, strict=True):
        expected = expected + weight * (vector - own)
    before = total._version
    once_warm(add_weighted_)(total, weights, vectors, own, own.dtype)
    assert torch.equal(total, expected)
    assert total._version > before or not count
