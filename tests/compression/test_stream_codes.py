"""Each codec of the table keeps what streams need, and a further one needs only its three functions."""

import numpy as np
import pytest
import torch
from torch import Tensor

from decentral.compression.codec import NO_KEY, Codec
from decentral.compression.fused_pass import begin_pass, decode_message
from decentral.compression.random_key import RandomKey
from decentral.compression.stream_codes import CODES
from tests.algorithms.contract.fixed_schedules import build_method, pace
from tests.algorithms.contract.problems import Quadratics
from tests.algorithms.contract.runs import simulate
from tests.compression.block_vectors import draw
from tests.topology.topologies import named

every_code = pytest.mark.parametrize("bits", CODES)
SIZES = (1, 7, 64, 333, 4099)


def round_trip(bits: int, values: Tensor) -> Tensor:
    """Return what a receiver decodes from a message at an odd address, with other bytes behind it."""
    message = torch.full((CODES[bits].count_bytes(len(values)) + 9,), 171, dtype=torch.uint8)[1:]
    fused = begin_pass(values)
    fused.encode(bits, message, values)
    fused.run()
    return decode_message(bits, message, len(values))


@every_code
def test_a_message_has_its_length_and_leaves_the_numbers_alone(bits: int) -> None:
    code = CODES[bits]
    assert 1 <= bits <= 255
    lengths = [code.count_bytes(size) for size in range(1, 600)]
    assert lengths == sorted(lengths)
    for size in SIZES:
        for dtype in (torch.float32, torch.float64):
            values = draw(size, dtype)
            message = code.pack(values)
            decoded = code.unpack(message, size)
            assert torch.equal(values, draw(size, dtype))
            assert (message.dtype, message.shape) == (torch.uint8, (code.count_bytes(size),))
            assert (decoded.dtype, decoded.shape) == (torch.float32, (size,))


@every_code
def test_the_error_is_smaller_than_the_vector(bits: int) -> None:
    for size in SIZES:
        for values in (draw(size), 1e-6 * draw(size)):
            assert (round_trip(bits, values) - values).norm() < values.norm()
        assert not round_trip(bits, torch.zeros(size)).any()


@every_code
def test_a_number_that_is_not_finite_shows_at_the_receiver(bits: int) -> None:
    for number in (torch.nan, torch.inf):
        values = draw(333)
        values[100] = number
        assert not round_trip(bits, values).isfinite().all()


class Float32(Codec):
    """A code that has no compiled version."""

    def count_bytes(self, size: int) -> int:
        return 4 * size

    def pack(self, values: Tensor, key: RandomKey = NO_KEY) -> Tensor:
        return values.float().view(torch.uint8)

    def unpack(self, message: Tensor, size: int, key: RandomKey = NO_KEY) -> Tensor:
        return message.view(torch.float32)


def test_streams_send_a_code_that_is_not_built_in(monkeypatch: pytest.MonkeyPatch) -> None:
    """The code takes the line of 2 bits, since the values of the option are fixed when the table is imported."""
    topology = named("complete", 4)
    problem = Quadratics.draw(4, noisy_rounds=20)
    start = np.repeat(problem.starts()[:1], 4, axis=0)

    def train(bits: int) -> np.ndarray:
        method = build_method(topology, bits=bits, **pace(5, 1, 1))
        return np.asarray(simulate(method, topology, problem.answers(), start, 20).final)

    accurate = train(16)
    assert not np.allclose(train(2), accurate, rtol=0, atol=2e-3)
    monkeypatch.setitem(CODES, 2, Float32())
    assert torch.equal(round_trip(2, draw(333)), draw(333))
    np.testing.assert_allclose(train(2), accurate, rtol=0, atol=2e-3)
