"""Numbers rounded to 16 bits: what they decode to, and that gossip over them keeps the mean."""

from typing import Any

import numpy as np
import pytest
import torch

from decentral.algorithms.gossip.dsgd import DSGD
from decentral.compression import RandomKey, Space, build_compressor
from decentral.errors import ConfigError, DivergedError
from decentral.primitives.loops.chunks import CHUNK
from decentral.primitives.weighted_sum import add_weighted_
from tests.algorithms.contract.problems import Quadratics, flat, graph
from tests.algorithms.contract.runs import sgd, simulate
from tests.support.combinations import for_each, for_each_row


@for_each(dtype=[torch.float32, torch.float64], size=[1, CHUNK - 1, 2 * CHUNK + 3], count=[1, 2, 4])
def test_a_fused_sum_is_the_plain_one(dtype: torch.dtype, size: int, count: int) -> None:
    generator = torch.Generator().manual_seed(size)
    x = torch.randn(size, generator=generator, dtype=dtype)
    vectors = [torch.randn(size, generator=generator).bfloat16() for _ in range(count)]
    weights = [0.3, -0.7, 1.5, 0.1][:count]
    expected = x.clone()
    for weight, vector in zip(weights, vectors, strict=True):
        expected = expected + vector.to(dtype) * weight
    add_weighted_(x, weights, vectors)
    assert torch.equal(x, expected)


def test_every_number_of_the_format_is_decoded() -> None:
    """Subnormals, infinities, signed zeros: all 65,536 patterns."""
    patterns = torch.arange(-(1 << 15), 1 << 15, dtype=torch.int32).to(torch.int16).view(torch.bfloat16)
    x = torch.zeros(1 << 16)
    add_weighted_(x, [1.0], [patterns])
    np.testing.assert_array_equal(x.numpy(), patterns.float().numpy())


@for_each(dtype=[torch.float32, torch.float64], name=["bf16", "fp16"])
def test_every_number_is_rounded_as_torch_rounds_it(name: str, dtype: torch.dtype) -> None:
    """Every pattern of the format, the middles between neighbors, and the numbers beside those."""
    form = {"bf16": torch.bfloat16, "fp16": torch.float16}[name]
    patterns = torch.arange(0, 1 << 15, dtype=torch.int32).to(torch.int16).view(form)
    values = patterns[patterns.isfinite()].to(torch.float32)
    middles = ((values[1:].double() + values[:-1].double()) / 2).float()
    near = [torch.nextafter(middles, torch.tensor(end)) for end in (0.0, float("inf"))]
    x = torch.cat([part for own in (values, middles, *near) for part in (own, -own)]).to(dtype)
    compressor = build_compressor(name, Space.of(x))
    key = RandomKey(0, 0, 0)
    message = compressor.encode(x, compressor.allocate_message(), key)
    assert torch.equal(message.view(form), x.to(form))
    decoded = compressor.decode(message, torch.empty_like(x), key)
    assert torch.equal(decoded, x.to(form).to(dtype))
    assert torch.equal(decoded.signbit(), x.signbit())


@for_each_row("dtype", [torch.float32, torch.float64])
@for_each_row(("name", "beyond"), [("bf16", (2 - 2**-8) * 2.0**127), ("fp16", 65520.0)])
def test_the_first_number_beyond_a_format_is_refused(name: str, beyond: float, dtype: torch.dtype) -> None:
    largest = torch.nextafter(torch.tensor([beyond]), torch.tensor(0.0)).to(dtype)
    compressor = build_compressor(name, Space.of(largest))
    key = RandomKey(0, 4, 2)
    compressor.encode(largest, compressor.allocate_message(), key)
    with pytest.raises(DivergedError, match=r"node 2 diverged in round 4: 1 of the 1 elements .* too large to be sent"):
        compressor.encode(torch.tensor([-beyond], dtype=dtype), compressor.allocate_message(), key)


@pytest.mark.parametrize("order", ["adapt-then-combine", "combine-then-adapt", "adapt-while-communicate"])
@pytest.mark.parametrize(("name", "bits"), [("bf16", 8), ("fp16", 11)])
@pytest.mark.diagonal
def test_gossip_of_rounded_models_keeps_the_mean_and_agrees_up_to_rounding(order: str, name: str, bits: int) -> None:
    topology, starts = graph("ring-8"), torch.from_numpy(Quadratics.draw(8).starts())
    algorithm = DSGD(local=sgd(0.1), order=order, compression=name)  # type: ignore[arg-type]
    run = simulate(algorithm, topology, flat(8), starts, rounds=60)
    mean = starts.numpy().mean(axis=0)
    np.testing.assert_allclose(run.models.mean(axis=1), np.broadcast_to(mean, (61, 13)), rtol=0, atol=1e-12)
    apart = np.abs(run.final - mean).max()
    assert 0 < apart <= 8 * 2.0**-bits * np.abs(mean).max()


def test_a_message_takes_half_the_bytes() -> None:
    topology, starts = graph("ring-8"), torch.randn(8, 1000)
    sent = [
        simulate(DSGD(local=sgd(0.1), compression=name), topology, flat(8), starts, 3).bytes_sent[0]
        for name in ("none", "bf16", "fp16")
    ]
    assert sent == [3 * 2 * (64 + 4000), 3 * 2 * (64 + 2000), 3 * 2 * (64 + 2000)]


@for_each(compression=["top-k", "sign", {"name": "qsgd", "bits": 8}, "low-rank"])
def test_dsgd_refuses_what_leaves_too_much_of_a_model_out(compression: Any) -> None:
    with pytest.raises(ConfigError, match=r"needs error feedback, but DSGD has none.*such as choco"):
        DSGD(local=sgd(0.1), compression=compression)
